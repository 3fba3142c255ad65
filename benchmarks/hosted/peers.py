"""One script of faults for a hosted run, DDP with torchrun's restarts, torchft and hivemind.

``make peers`` installs the other libraries into an environment of their own, and runs
``python -m benchmarks.hosted.peers --python .venv-peers/bin/python [METHOD ...]``. That needs Linux and the rights of
``dopt slow``. The methods run side by side for up to ten minutes; their results are merged into
``docs/_data/results/hosted_peers.json``.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

from benchmarks import tables
from benchmarks.hosted import methods, report
from benchmarks.hosted.network import MACHINES, Link
from benchmarks.hosted.records import Record
from benchmarks.hosted.report import percent, seconds_after
from benchmarks.hosted.runs import FailedRunError, Run, side_by_side

RESULTS = "hosted_peers"
SECONDS = (0.2, 0.6)
ROUND_TRIP_MS = 40.0
RESET, CUT, MEND, KILL, RETURN, END = 30.0, 70.0, 130.0, 190.0, 220.0, 300.0
EVENTS = {RESET: "reset", CUT: "cut", MEND: "mend", KILL: "kill", RETURN: "return"}
GAP = 20.0
Result = dict[str, Any]


@dataclass(frozen=True)
class Entry:
    """A row of the tables. ``library`` is the distribution in the other environment; ``None`` for this project."""

    title: str
    method: type[methods.Method]
    library: str | None
    nat: bool


ENTRIES = {
    "hosted": Entry("`dopt host` and `dopt join`", methods.Hosted, None, nat=True),
    "ddp": Entry("DDP and torchrun", methods.ElasticDDP, "torch", nat=False),
    "ddp_balanced": Entry("DDP and torchrun, balanced by hand", methods.BalancedDDP, "torch", nat=False),
    "torchft": Entry("torchft's DiLoCo", methods.Torchft, "torchft", nat=False),
    "torchft_balanced": Entry("torchft's DiLoCo, balanced by hand", methods.BalancedTorchft, "torchft", nat=False),
    "hivemind": Entry("hivemind", methods.Hivemind, "hivemind", nat=True),
}


def version(python: str, library: str) -> str:
    """Return the version of a library in the other environment.

    Raises:
        SystemExit: it cannot be imported there.
    """
    code = f"import {library}, importlib.metadata as m; print(m.version({library!r}))"
    done = subprocess.run([python, "-c", code], capture_output=True, text=True)
    if done.returncode:
        reason = done.stderr.strip().rpartition("\n")[2]
        raise SystemExit(f"{python} cannot import {library} ({reason}): run `make peers`, or name the other methods")
    return done.stdout.split()[-1]


def possible_steps(begin: float, end: float) -> float:
    """Return the steps that both machines have time for, if they only sleep. Machine 1 has none while it is dead."""
    dead = max(0.0, min(end, RETURN) - max(begin, KILL))
    return (end - begin) / SECONDS[0] + (end - begin - dead) / SECONDS[1]


def figures(record: Record) -> Result:
    """Return what the tables show of a run."""
    phases = list(pairwise([0.0, *EVENTS, END]))
    united = record.united((CUT + MEND) / 2)
    return {
        "taken": [sum(len(record.taken(machine, *phase)) for machine in MACHINES) for phase in phases],
        "kept": [sum(len(record.kept(machine, *phase)) for machine in MACHINES) for phase in phases],
        "after_outage": seconds_after(MEND, united) if united is not None and united < KILL else "not before the kill",
        "after_return": seconds_after(RETURN, record.united(RETURN)),
        "outcome": record.outcome(),
    }


def tables_of(results: Mapping[str, Result]) -> dict[str, tables.Table]:
    """Return the table of whole runs."""
    possible = [possible_steps(*phase) for phase in pairwise([0.0, *EVENTS, END])]
    whole = []
    for name in (name for name in ENTRIES if name in results):
        result = results[name]
        title = ENTRIES[name].title
        network = "behind NAT" if result["nat"] else "open"
        if "failure" in result:
            whole.append([title, network, None, None, None, None, f"did not run: {result['failure']}"])
            continue
        shares = [percent(sum(result[key]) / sum(possible)) for key in ("taken", "kept")]
        whole.append([title, network, *shares, result["after_outage"], result["after_return"], result["outcome"]])
    versions = sorted({result["version"] for result in results.values() if result["version"]})
    hardware = "; ".join(sorted({result["hardware"] for result in results.values()}))
    origin = ("make peers", ", ".join([hardware, *versions]), "one run each")
    steps = ["steps taken", "steps in the final model"]
    columns = ["method", "network", *steps, "united after the outage", "after the return", "one model"]
    return {"whole": tables.Table(columns, whole, *origin)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("methods", nargs="*", metavar="METHOD", default=list(ENTRIES), help=", ".join(ENTRIES))
    parser.add_argument("--python", default=sys.executable, help="the interpreter that has the other libraries")
    parser.add_argument("--nat", action="store_true", help="put every method behind NAT, also those that fail there")
    report.add_options(parser)
    options = parser.parse_args()
    if unknown := set(options.methods) - set(ENTRIES):
        parser.error(f"{min(unknown)} is none of {', '.join(ENTRIES)}")
    if not os.access(options.python, os.X_OK):
        parser.error(f"--python {options.python}: is no program; `make peers` creates it")
    python = os.path.abspath(options.python)  # not resolved: the link of a virtual environment is what selects it
    entries = {name: ENTRIES[name] for name in options.methods}
    libraries = {entry.library for entry in entries.values() if entry.library}
    versions = {library: f"{library} {version(python, library)}" for library in libraries}
    runs = {}
    for name, entry in entries.items():
        link = Link(ROUND_TRIP_MS, nat=entry.nat or options.nat)
        runs[name] = Run(entry.method, link, SECONDS, END, EVENTS, python if entry.library else sys.executable)
    results = {}
    for name, found in side_by_side(runs, options.logs, GAP).items():
        result = {"failure": str(found)} if isinstance(found, FailedRunError) else figures(found)
        about = {"nat": runs[name].link.nat, "version": versions.get(entries[name].library)}
        results[name] = result | about | {"hardware": report.hardware()}
    if not options.print_only:
        results = tables.stored(RESULTS)["methods"] | results
    report.publish(RESULTS, tables_of(results), options.print_only, methods=results)


if __name__ == "__main__":
    main()

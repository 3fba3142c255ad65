"""``make tables``: measure all tables with a loss of ``slow_link`` again, after a change of its defaults.

``DOPT_BENCHMARK_DATA`` names the folder of the data; see ``benchmarks/defaults/__init__.py``. The last benchmark needs a quiet
machine. An interrupted call continues where it was.

``docs/_data/results/defaults.json`` holds the fingerprint of the default, and the benchmarks that were measured with it.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from benchmarks import tables
from benchmarks.defaults import fingerprint
from benchmarks.defaults.catalog import BENCHMARKS
from benchmarks.second_machine.jobs import DATA

BEGUN, MEASURED = "begun", "measured"
_NOTING = threading.Lock()


def measure(names: Sequence[str]) -> None:
    """Run the named benchmarks. Without names, run those that are outdated, or all if none is."""
    record, present = tables.stored("defaults"), fingerprint.take()
    if fingerprint.differences(record["fingerprint"], present):
        record = {"fingerprint": present, "benchmarks": {}}
    states = record["benchmarks"]
    outdated = [name for name in BENCHMARKS if states.get(name) != MEASURED]
    chosen = names or outdated or BENCHMARKS

    def run_queue(queue: int | None) -> None:
        for name in chosen:
            if BENCHMARKS[name].queue == queue:
                _run(name, record)

    with ThreadPoolExecutor() as pool:
        list(pool.map(run_queue, {benchmark.queue for benchmark in BENCHMARKS.values()} - {None}))
    run_queue(None)


def _run(name: str, record: dict[str, Any]) -> None:
    if record["benchmarks"].get(name) != BEGUN:
        BENCHMARKS[name].forget()
        _note(record, name, BEGUN)
    words = BENCHMARKS[name].command.split()
    print("python -m", *words, flush=True)
    began = time.monotonic()
    if subprocess.call([sys.executable, "-m", *words], env=os.environ | {tables.DRAWN_LATER: "1"}):
        raise SystemExit(f"the benchmark {name} has failed; the same command continues with it")
    print(f"the benchmark {name} took {(time.monotonic() - began) / 60:.1f} minutes", flush=True)
    _note(record, name, MEASURED)


def _note(record: dict[str, Any], name: str, state: str) -> None:
    with _NOTING:
        record["benchmarks"][name] = state
        (tables.RESULTS / "defaults.json").write_text(json.dumps(record, indent=1) + "\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(BENCHMARKS))
    names = parser.parse_args().names
    if unknown := set(names) - set(BENCHMARKS):
        parser.error(f"{min(unknown)} is none of {', '.join(BENCHMARKS)}")
    if DATA not in os.environ:
        parser.error(f"set {DATA} to the folder of the data; see benchmarks/defaults/__init__.py")
    measure(names)
    tables.write()
    print("The tables are drawn. Check the sentences around them, and the README, against `git diff docs`.")


if __name__ == "__main__":
    main()

"""The speed of a run through ``dopt host`` and ``dopt join``, against the same machines without communication.

``python -m benchmarks.hosted.speed [PART ...]`` needs Linux and the rights of ``dopt slow``. It takes two minutes for ``far``,
four for ``unequal`` and five for ``outage``, and merges the results into ``docs/_data/results/hosted.json``.
"""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Mapping
from pathlib import Path

from benchmarks.hosted import report
from benchmarks.hosted.methods import Alone, FixedRanks, Hosted
from benchmarks.hosted.network import MACHINES, Link
from benchmarks.hosted.records import Record
from benchmarks.hosted.report import percent
from benchmarks.hosted.runs import FailedRunError, Run, side_by_side
from benchmarks.tables import Table

COMMAND = "python -m benchmarks.hosted.speed"
NAT = Link(round_trip_ms=40, nat=True)
OPEN = Link(round_trip_ms=40, nat=False)
STEP = 0.2
"""Seconds that a step of the fast machine sleeps."""
BATCH = 8
"""That of ``scripts/job.py``, which imports torch."""
GAP = 8.0


def _play(runs: Mapping[str, Run], logs: Path | None) -> dict[str, Record]:
    records = {}
    for name, found in side_by_side(runs, logs, GAP).items():
        if isinstance(found, FailedRunError):
            raise SystemExit(f"{name}: {found}; --logs keeps the output of the machines")
        if runs[name].method.communicates and found.outcome() != "yes":
            raise SystemExit(f"{name}: one model came out? {found.outcome()}; --logs keeps the output of the machines")
        records[name] = found
    return records


def far(logs: Path | None) -> Table:
    """Steps of 50 ms behind a round trip of 100 ms."""
    link = Link(round_trip_ms=100, nat=True)
    seconds = (0.05, 0.05)
    span = 20.0
    begins = [span, 2 * span, 3 * span]
    length = begins[-1] + span
    records = _play({"alone": Run(Alone, link, seconds, length), "hosted": Run(Hosted, link, seconds, length)}, logs)
    rows = []
    for machine, title in enumerate(("the host", "the machine that joins")):
        alone, hosted = (record.step_seconds(machine, span, length) for record in records.values())
        ratios = [records["hosted"].step_seconds(machine, begin, begin + span) / alone for begin in begins]
        at_first = records["hosted"].step_seconds(machine, 0.0, span) / alone
        spread = f"{statistics.mean(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        rows.append([title, f"{1e3 * alone:.1f}", f"{1e3 * hosted:.1f}", spread, f"{at_first:.2f}"])
    columns = ["machine", "ms a step, alone", "ms a step, hosted", "ratio", f"ratio in the first {span:g} s"]
    spread = f"one run; mean and range of three spans of {span:g} s after the first"
    return Table(columns, rows, f"{COMMAND} far", report.hardware(), spread)


def unequal(logs: Path | None) -> Table:
    """A second machine that is 3 or 10 times slower."""
    begin = 30.0
    end = 120.0
    factors = (3, 10)
    runs = {}
    for factor in factors:
        seconds = (STEP, factor * STEP)
        runs[f"hosted{factor}"] = Run(Hosted, NAT, seconds, end)
        runs[f"fixed{factor}"] = Run(FixedRanks, OPEN, seconds, end)
        runs[f"alone{factor}"] = Run(Alone, OPEN, seconds, end)
    records = _play(runs, logs)
    rows = []
    for factor in factors:
        own = [BATCH / records[f"alone{factor}"].step_seconds(machine, begin, end) for machine in MACHINES]
        rates = {"each machine alone": own}
        for name, title in (("hosted", "hosted"), ("fixed", "fixed ranks")):
            record = records[f"{name}{factor}"]
            rates[title] = [BATCH * len(record.kept(machine, begin, end)) / (end - begin) for machine in MACHINES]
        for title, (fast, slow) in rates.items():
            total = fast + slow
            figures = [f"{fast:.1f} + {slow:.1f}", percent(total / sum(own)), f"{total / own[0]:.2f}"]
            rows.append([f"{factor} times slower", title, *figures])
    columns = ["second machine", "run", "samples per second, fast + slow", "of the sum", "against the fast one alone"]
    spread = f"one run each, from second {begin:g} to {end:g}"
    return Table(columns, rows, f"{COMMAND} unequal", report.hardware(), spread)


def outage(logs: Path | None) -> Table:
    """An outage of three minutes between two equal machines."""
    cut = 20.0
    mend = cut + 180.0
    length = mend + 40.0
    seconds = (STEP, STEP)
    runs = {
        "hosted": Run(Hosted, NAT, seconds, length, {cut: "cut", mend: "mend"}),
        "alone": Run(Alone, NAT, seconds, length),
    }
    records = _play(runs, logs)
    hosted = records["hosted"]
    united = report.seconds_after(mend, hosted.united((cut + mend) / 2))
    rows = []
    for machine, title in enumerate(("the host", "the machine that is cut off")):
        possible = len(records["alone"].taken(machine, cut, mend))
        taken = len(hosted.taken(machine, cut, mend))
        kept = len(hosted.kept(machine, cut, mend))
        rows.append([title, possible, percent(taken / possible), percent(kept / possible), united])
    columns = ["machine", "steps alone", "taken in the outage", "in the final model", "united after its end"]
    return Table(columns, rows, f"{COMMAND} outage", report.hardware(), "one run")


PARTS = {"far": far, "unequal": unequal, "outage": outage}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", default=list(PARTS), help=", ".join(PARTS))
    report.add_options(parser)
    options = parser.parse_args()
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"{min(unknown)} is none of {', '.join(PARTS)}")
    for part in options.parts:
        report.publish("hosted", {part: PARTS[part](options.logs)}, options.print_only)


if __name__ == "__main__":
    main()

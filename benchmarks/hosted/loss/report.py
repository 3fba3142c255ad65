"""The cases and the table of ``docs/_data/results/unequal_machines.json``."""

from __future__ import annotations

from statistics import mean

from benchmarks.hosted.loss.runs import Machine
from benchmarks.second_machine.jobs import JOBS
from benchmarks.tables import Table, stored

RATES = {"small_gpt": 1.5e-3, "ratings": 4e-2, "regression": 2e-2, "forecast": 2e-2}
"""The best learning rate of one machine, from ``benchmarks.second_machine``. All runs of a job take it."""
SEEDS = 2

ALONE, EQUAL = "the fast machine alone", "with an equal machine"
THREE, TEN = "with one 3 times slower", "with one 10 times slower"
HOSTED = {ALONE: [], THREE: [Machine(3)], TEN: [Machine(10)], EQUAL: [Machine()]}
FIXED = "two equal fixed ranks, `slow_link`"
UNSTRETCHED = ", not stretched"
CASES = [ALONE, TEN, THREE, THREE + UNSTRETCHED, EQUAL, FIXED]


def key(job: str, case: str, seed: int) -> str:
    """Return the name of a run in the file."""
    return f"{job}; {case}; {seed}"


def table() -> Table:
    """The losses of all cases."""
    results = stored("unequal_machines")

    def cell(job: str, case: str) -> str:
        losses = [results[key(job, case, seed)]["loss"] for seed in range(SEEDS)]
        return f"{mean(losses):.3f} ± {(max(losses) - min(losses)) / 2:.3f}"

    rows = [[case, *(cell(job, case) for job in RATES)] for case in CASES]
    columns = ["validation loss", *(JOBS[job].title for job in RATES)]
    spread = f"the mean of {SEEDS} seeds, and half their difference"
    return Table(columns, rows, "python -m benchmarks.hosted.loss", "CPU, on a simulated clock", spread)

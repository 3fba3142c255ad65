"""The cases and the tables of ``docs/_data/results/unequal_machines.json``."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import mean

from benchmarks.hosted.loss.runs import Machine
from benchmarks.second_machine.jobs import JOBS
from benchmarks.tables import Table, stored

RATES = {"small_gpt": 1.5e-3, "vit": 1.5e-3, "gpt": 1.5e-3, "lora": 3e-3}
"""The best learning rate of one machine, from ``benchmarks.second_machine``. All runs of a job take it."""
CHOSEN_ON, REPORTED = ("small_gpt", "vit"), ("gpt", "lora")

ALONE, EQUAL = "the fast machine alone", "with an equal machine"
THREE, TEN = "with one 3 times slower", "with one 10 times slower"
SMALLER = "with one 4 times slower, on a quarter of the batch"
FOUR = "with one 4 times slower"
HOSTED = {
    ALONE: [],
    THREE: [Machine(3)],
    TEN: [Machine(10)],
    EQUAL: [Machine()],
    FOUR: [Machine(4)],
    SMALLER: [Machine(4, smaller_batch=True)],
}
FIXED, DDP = "two equal fixed ranks, `slow_link`", "two equal fixed ranks, DDP"
UNSTRETCHED = ", not stretched"


def cases(job: str) -> list[str]:
    """Return the rows of a job."""
    if job in CHOSEN_ON:
        return [ALONE, THREE, THREE + UNSTRETCHED, TEN, TEN + UNSTRETCHED, FOUR, SMALLER]
    return [ALONE, TEN, THREE, EQUAL, FIXED, DDP]


def seeds(job: str) -> int:
    """Return the number of runs of each case."""
    return 3 if job in CHOSEN_ON else 2


def key(job: str, case: str, seed: int) -> str:
    """Return the name of a run in the file."""
    return f"{job}; {case}; {seed}"


def _table(jobs: Sequence[str], spread: str) -> Table:
    results = stored("unequal_machines")

    def cell(job: str, case: str) -> str:
        losses = [results[key(job, case, seed)]["loss"] for seed in range(seeds(job))]
        return f"{mean(losses):.3f} ({', '.join(f'{loss:.3f}' for loss in losses)})"

    rows = [[case, *(cell(job, case) for job in jobs)] for case in cases(jobs[0])]
    columns = ["validation loss", *(JOBS[job].title for job in jobs)]
    return Table(columns, rows, "python -m benchmarks.hosted.loss", "CPU, on a simulated clock", spread)


def chosen() -> Table:
    """The jobs on which the rule was chosen."""
    return _table(CHOSEN_ON, "the mean of three seeds, and each seed")


def reported() -> Table:
    """The jobs that had no part in the choice."""
    return _table(REPORTED, "the mean of two seeds, and each seed")

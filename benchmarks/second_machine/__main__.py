"""What is a second machine worth? The final loss of one machine and DDP at their best learning rates, and of ``slow_link``.

``python -m benchmarks.second_machine [JOB ...]`` takes about a quarter of an hour. ``DOPT_BENCHMARK_DATA`` names a folder with Tiny
Shakespeare and 12,000 images of CIFAR-10, see ``jobs.py``. Runs that ``docs/_data/results/second_machine.json`` holds are not
repeated.

Rates are a factor of two apart. The search begins with three, and continues until the best has a worse one on each side.
``slow_link`` has DDP's learning rate, and the rounds and bits that fit 20 Mbit/s and this processor, fixed for all seeds.
So has the baseline for its rule, ``slow_link(outer=Nesterov(0.7, 0.7))``.
"""

from __future__ import annotations

import argparse
import logging
import math
import warnings
from functools import partial

import torch

from benchmarks import tables
from benchmarks.second_machine import report, runs
from benchmarks.second_machine.jobs import JOBS
from benchmarks.support import whole_runs
from lightning_dopt.sync.ladder import Rung

RESULTS = tables.RESULTS / "second_machine.json"


def loss(name: str, rung: Rung, method: str, ranks: int, doublings: int, seed: int = 0) -> float:
    """Return the loss of a run at ``2 ** doublings`` times the job's first rate, from the file if it is there."""
    job = JOBS[name]
    rate = job.rate * 2.0**doublings
    key = report.key(name, method, ranks, rate, seed, rung)
    if key not in whole_runs.read(RESULTS):
        found = runs.apart(runs.train, job, method, ranks, rate, seed, rung)
        print(f"  {key}: {found:.4f}", flush=True)
        whole_runs.keep(RESULTS, {key: {"loss": round(found, 4) if math.isfinite(found) else None}})
    return whole_runs.read(RESULTS)[key]["loss"] or math.inf


def tuned(name: str, rung: Rung, method: str, ranks: int, around: int = 0) -> int:
    """Return the doublings of the best rate."""
    at = partial(loss, name, rung, method, ranks)
    while (best := min((around, around - 1, around + 1), key=at)) != around:
        around = best
    return around


def measure(name: str, ranks: int) -> None:
    """Tune the baselines, and repeat the best runs with more seeds."""
    print(f"{name}, {ranks} ranks", flush=True)
    JOBS[name].data()
    key = report.rung_key(name, ranks)
    if key not in whole_runs.read(RESULTS):
        whole_runs.keep(RESULTS, {key: runs.apart(runs.rung_of, JOBS[name], ranks)._asdict()})
    rung = Rung(**whole_runs.read(RESULTS)[key])
    ddp = tuned(name, rung, "ddp", ranks)
    alone = tuned(name, rung, "ddp", 1, ddp)
    for seed in report.seeds(name, ranks):
        loss(name, rung, "ddp", 1, alone, seed)
        loss(name, rung, "ddp", ranks, ddp, seed)
        loss(name, rung, "slow_link", ranks, ddp, seed)
        loss(name, rung, report.PLAIN, ranks, ddp, seed)
    row = report.row_of(name, ranks)
    if ranks == 2 and row.ours < 0.99 * row.ddp:  # how much of this lead does one machine get from the outer step?
        for seed in report.seeds(name, ranks):
            loss(name, rung, "slow_link", 1, alone, seed)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("jobs", nargs="*", metavar="JOB[:RANKS]", default=report.ROWS, help=", ".join(JOBS))
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # they can triple the time of a step
    logging.disable(logging.INFO)
    warnings.simplefilter("ignore")
    for row in parser.parse_args().jobs:
        name, _, ranks = row.partition(":")
        measure(name, int(ranks or 2))
    tables.write()


if __name__ == "__main__":
    main()

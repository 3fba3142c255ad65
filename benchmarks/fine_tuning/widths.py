"""``python -m benchmarks.fine_tuning.widths``: does the gain of the outer step from random weights last with the width?

Each method moves its learning rate in factors of two on a seed that is not reported, until both neighbors are worse.
It takes about an hour on one core. Runs that ``docs/_data/results/widths.json`` holds are not repeated.
"""

from __future__ import annotations

import argparse
import functools
import warnings
from statistics import fmean

import torch

from benchmarks import tables
from benchmarks.fine_tuning import models, runs
from benchmarks.fine_tuning.jobs import Job
from benchmarks.fine_tuning.report import PLANS
from benchmarks.support import whole_runs
from benchmarks.support.published import SIMULATED
from benchmarks.support.search import best_rate

RESULTS = tables.RESULTS / "widths.json"
FIRST_RATES = {64: 4e-3, 192: 2e-3, 384: 1e-3}
"""The learning rate at which the search begins, by width."""
METHODS = {"DDP": PLANS["ddp"], "`slow_link`": PLANS["short rounds"]}
STEPS = 2000
TUNING_SEED = 0
SEEDS = (1, 2)


def loss(width: int, method: str, seed: int, rate: float) -> float:
    """Return the final held-out loss of a run, from the file if it is there."""
    key = f"{width}, {method.strip('`')}, {rate:g}, {seed}"
    if key not in whole_runs.read(RESULTS):
        model = functools.partial(models.llama, width)
        options = {"warmup": STEPS // 10, "cosine": True, "weight_decay": 0.1, "beta2": 0.95}
        scores = runs.simulated(Job("", model, models.letters, rate, STEPS, 4, **options), METHODS[method], seed)
        print(f"{key}: {scores}", flush=True)
        whole_runs.keep(RESULTS, {key: scores})
    return whole_runs.read(RESULTS)[key]["loss"]


def table() -> tables.Table:
    """The losses of each width at the best learning rates."""
    rows = []
    for width, first_rate in FIRST_RATES.items():
        cells = []
        means = []
        for method in METHODS:
            rate, _ = best_rate(functools.partial(loss, width, method, TUNING_SEED), first_rate)
            losses = [loss(width, method, seed, rate) for seed in SEEDS]
            cells.append(f"{' and '.join(f'{each:.3f}' for each in losses)} ({rate:g})")
            means.append(fmean(losses))
        rows.append([width, *cells, f"{means[1] / means[0] - 1:+.1%}"])
    spread = "the figures of both seeds, with the learning rate in brackets"
    return tables.Table(
        ["width", *METHODS, "against DDP"], rows, "python -m benchmarks.fine_tuning.widths", SIMULATED, spread
    )


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    warnings.simplefilter("ignore")
    print(table().markdown())
    tables.write()


if __name__ == "__main__":
    main()

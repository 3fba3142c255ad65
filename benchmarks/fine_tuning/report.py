"""The methods and the tables of ``docs/_data/results/fine_tuning.json``."""

from __future__ import annotations

from statistics import fmean

from benchmarks import tables
from benchmarks.fine_tuning.jobs import FIVE, FURTHER
from benchmarks.support import whole_runs
from benchmarks.support.published import SIMULATED
from lightning_dopt import plans
from lightning_dopt.sync.ladder import Rung

RESULTS = tables.RESULTS / "fine_tuning.json"
COMMAND = "python -m benchmarks.fine_tuning"
SEEDS = (1, 2, 3)
PLANS = {
    "ddp": None,
    "short rounds": plans.slow_link(**Rung(2, 4).options),
    "long rounds": plans.slow_link(**Rung(8, 1).options),
    "fast_gossip": plans.fast_gossip(order="awc"),
}
STRATEGIES = ("ddp", "slow_link")
"""The methods of the further jobs."""
_TITLES = ["DDP", "`slow_link`, 8 steps in 4 bits", "`slow_link`, 32 steps in 1 bit", "`fast_gossip`"]
_SCORES = {"loss": ("loss", ".3f"), "accuracy": ("accuracy in %", ".1f"), "other": ("loss on the other text", ".2f")}


def scores(job: str, method: str, score: str) -> list[float]:
    """Return a score of one of the five jobs for each seed; none if the job has no such score."""
    results = whole_runs.read(RESULTS)
    runs = [results[f"{job}, {method}, {seed}"] for seed in SEEDS]
    return [run[score] for run in runs if score in run]


def five() -> tables.Table:
    """The five jobs, with the range of DDP's seeds."""
    rows = []
    for name, job in FIVE.items():
        heading = f"{job.title}, {job.steps} steps at {job.rate:g}"
        for score, (title, form) in _SCORES.items():
            if ddp := scores(name, "ddp", score):
                means = [format(fmean(scores(name, method, score)), form) for method in PLANS]
                means[0] += f" ({min(ddp):{form}} to {max(ddp):{form}})"
                rows.append([heading, title, *means])
                heading = ""
    spread = "means of three seeds, with the range of DDP's"
    return tables.Table(["job", "held-out", *_TITLES], rows, COMMAND, SIMULATED, spread)


def further() -> tables.Table:
    """The fine-tunes that ran through a Trainer, where ``slow_link`` fitted its rounds to the machine.

    Only DistilBERT had a part in choosing the rule. The weights in bfloat16 are widened for the products, and their other text
    is Shakespeare. The ResNet has hardly begun to learn at this learning rate under either method, so its rows say little.
    """
    results = whole_runs.read(RESULTS)
    rows = []
    for name, job in FURTHER.items():
        heading = f"{job.title}, {job.steps} steps at {job.rate:g}"
        runs = [results[f"{name}, {strategy}, 1"] for strategy in STRATEGIES]
        for score, (title, form) in _SCORES.items():
            if score in runs[0]:
                rows.append([heading, title, *(format(run[score], form) for run in runs)])
                heading = ""
    return tables.Table(["job", "held-out", "DDP", "`slow_link`"], rows, COMMAND, "CPU", "one run each")

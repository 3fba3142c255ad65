"""``python -m benchmarks.fine_tuning.same_job``: a job of one machine keeps its batch, its steps and its rate on many machines.

Runs that ``docs/_data/results/same_job.json`` holds are not repeated. ``DOPT_BENCHMARK_DATA`` names the folder of the data; see
``benchmarks/defaults/__init__.py``.
"""

from __future__ import annotations

import argparse
import warnings
from dataclasses import replace
from functools import partial
from statistics import median

import torch

from benchmarks import tables
from benchmarks.fine_tuning import models, runs
from benchmarks.fine_tuning.jobs import FIVE, Job
from benchmarks.fine_tuning.report import PLANS
from benchmarks.support import whole_runs
from benchmarks.support.published import SIMULATED

RESULTS = tables.RESULTS / "same_job.json"
SEEDS = (1, 2, 3)
METHODS = {"slow_link": PLANS["short rounds"], "fast_gossip": PLANS["fast_gossip"]}
_NEW = {"warmup": 30, "cosine": True, "weight_decay": 0.1, "beta2": 0.95}
JOBS = {
    "bert": replace(FIVE["bert"], rate=5e-4, steps=160, batch_size=32, warmup=16),
    "minilm": replace(FIVE["minilm"], steps=96, batch_size=32),
    "resnet": replace(FIVE["resnet"], title="ResNet-18 on CIFAR-10", steps=160, batch_size=64, sgd=False),
    # These two were written down before they ran on many machines, and had no part in choosing the rule.
    "lora": replace(FIVE["lora"], title="Pythia-14M with LoRA", steps=96, batch_size=8, warmup=10),
    "llama": Job("a new Llama on Shakespeare", partial(models.llama, 96), models.letters, 2e-3, 300, 16, **_NEW),
}
"""Each has the batch of one machine."""
ROWS = [
    *(("bert", "slow_link", machines) for machines in (2, 4, 8, 16)),
    ("bert", "fast_gossip", 8),
    *((name, "slow_link", 8) for name in JOBS if name != "bert"),
]


def _scores(name: str, method: str | None, machines: int, seed: int) -> runs.Scores:
    """Return the held-out scores of a run, from the file if they are there. Without a method, one machine trains."""
    key = f"{name}, {method or 'alone'}, {machines}, {seed}"
    if key not in whole_runs.read(RESULTS):
        job = replace(JOBS[name], ranks=machines, batch_size=JOBS[name].batch_size // machines)
        found = runs.simulated(job, METHODS[method] if method else None, seed)
        print(f"{key}: {found}", flush=True)
        whole_runs.keep(RESULTS, {key: found})
    return whole_runs.read(RESULTS)[key]


def medians(name: str, method: str | None = None, machines: int = 1) -> runs.Scores:
    """Return the held-out loss and accuracy over the seeds."""
    found = [_scores(name, method, machines, seed) for seed in SEEDS]
    return {figure: median(each[figure] for each in found) for figure in ("loss", "accuracy")}


def _cell(found: runs.Scores) -> str:
    return f"{found['loss']:.3f} ({found['accuracy']:.1f} %)"


def table() -> tables.Table:
    """Each run beside that of one machine."""
    rows = []
    for name, method, machines in ROWS:
        job = JOBS[name]
        alone, spread = medians(name), medians(name, method, machines)
        title = f"{job.title}, {job.steps} steps of {job.batch_size} at {job.rate:g}"
        first = ["", ""] if rows and name == ROWS[len(rows) - 1][0] else [title, _cell(alone)]
        rows.append([*first, f"`{method}` on {machines}", _cell(spread), f"{spread['loss'] / alone['loss'] - 1:+.1%}"])
    columns = ["job", "one machine", "method and machines", "loss (accuracy)", "loss against one machine"]
    return tables.Table(columns, rows, "python -m benchmarks.fine_tuning.same_job", SIMULATED, "medians of three seeds")


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    warnings.simplefilter("ignore")
    print(table().markdown())
    tables.write()


if __name__ == "__main__":
    main()

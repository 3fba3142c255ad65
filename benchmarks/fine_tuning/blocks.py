"""``python -m benchmarks.fine_tuning.blocks``: what does the width of the orthogonalized blocks do to the loss and the time?

It takes a quarter of an hour on one core. Runs that ``docs/_data/results/blocks.json`` holds are not repeated.
"""

from __future__ import annotations

import argparse
import functools
import time
import warnings
from unittest import mock

import torch

from benchmarks import tables
from benchmarks.fine_tuning import models, runs
from benchmarks.fine_tuning.jobs import Job
from benchmarks.fine_tuning.report import PLANS
from benchmarks.support import whole_runs
from benchmarks.support.published import SIMULATED
from lightning_dopt.outer import newton_schulz

RESULTS = tables.RESULTS / "blocks.json"
RATES = {384: 5e-4, 768: 2.5e-4}
"""The learning rate by the model's width. The first is the best one of ``benchmarks.fine_tuning.widths``."""
BLOCKS = (64, 128)
STEPS = 600


def scores(width: int, block: int) -> runs.Scores:
    """Return the held-out scores of a run and its CPU seconds, from the file if they are there."""
    key = f"{width}, slow_link, blocks of {block}"
    if key not in whole_runs.read(RESULTS):
        options = {"warmup": STEPS // 10, "cosine": True, "weight_decay": 0.1, "beta2": 0.95}
        job = Job("", functools.partial(models.llama, width), models.letters, RATES[width], STEPS, 4, **options)
        began = time.process_time()
        with mock.patch.object(newton_schulz, "BLOCK", block):
            found = runs.simulated(job, PLANS["short rounds"], 1)
        whole_runs.keep(RESULTS, {key: found | {"seconds": round(time.process_time() - began, 1)}})
    return whole_runs.read(RESULTS)[key]


def table() -> tables.Table:
    """The loss and the time of each width of a model with each width of a block.

    A Llama with two layers learns the characters of Tiny Shakespeare on two ranks. It takes 600 steps, at a learning rate of
    0.0005 for the width 384 and half of that for 768. A cell has the held-out loss. The package takes blocks of 128, so that
    matrices narrower than 256 stay whole. In the 2,000 steps of the benchmark ``widths``, blocks cost 0.6 % at the width 384.
    """
    rows = []
    for width in RATES:
        found = [scores(width, block) for block in (*BLOCKS, width)]
        rows.append([width, *(f"{each['loss']:.3f} ({each['seconds'] / found[-1]['seconds']:.2f})" for each in found)])
    head = ["width of the model", *(f"blocks of {block}" for block in BLOCKS), "whole matrices"]
    spread = "one seed; in brackets is the CPU time as a share of that with whole matrices, on a busy machine"
    return tables.Table(head, rows, "python -m benchmarks.fine_tuning.blocks", SIMULATED, spread)


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    warnings.simplefilter("ignore")
    print(table().markdown())
    tables.write()


if __name__ == "__main__":
    main()

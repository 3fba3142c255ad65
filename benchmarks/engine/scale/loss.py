"""The held-out loss of a small byte GPT on four simulated ranks, with state in bfloat16 or divided inside sites."""

from __future__ import annotations

import argparse

from benchmarks.engine.scale.forks import Result
from benchmarks.plans.equal_tokens import Training
from lightning_dopt import Int8, TopK, plans

STEPS, SEEDS = 150, 1
METHODS = {
    "slow_link": (plans.slow_link(outer_lr=0.7), plans.slow_link(outer_lr=0.7).with_options(state_dtype="bfloat16")),
    "sparseloco": (plans.sparseloco(10), plans.sparseloco(10).with_options(state_dtype="bfloat16")),
    "top_k": (plans.compressed_ddp(TopK(0.01)), plans.compressed_ddp(TopK(0.01)).with_options(state_dtype="bfloat16")),
    "sites": (
        plans.diloco(10, 0.7, 0.5, codec=Int8(), within=2),
        plans.diloco(10, 0.7, 0.5, codec=Int8(), within=2).with_options(shard_outer=True),
    ),
}


def measure(method: str) -> Result:
    """Return the losses of each seed without and with the option."""
    sizes = argparse.Namespace(layers=2, width=32, workers=4, steps=STEPS)
    found: Result = {}
    for name, plan in zip(("plain", "lean"), METHODS[method], strict=True):
        trainings = [Training(sizes, 6e-3, seed) for seed in range(SEEDS)]
        found[name] = [training.result(training.run(plan, 4, STEPS))["loss"] for training in trainings]
    return found

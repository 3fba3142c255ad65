"""What few bits cost in a fine-tune of a small byte GPT on two simulated ranks: in the rounds, and in the final mean."""

from __future__ import annotations

import argparse
from collections.abc import Mapping
from functools import cache

import torch
from torch import Tensor

from benchmarks.compress.budgets import loss
from benchmarks.engine.scale.forks import Result
from benchmarks.plans.equal_tokens import Training
from lightning_dopt import ErrorFeedback, Plan, Sign, Simulation, Sync, plans
from lightning_dopt.comm import lockstep
from lightning_dopt.engine.shared_model import CompressedMean, anchors_of

PRETRAINING, STEPS = 200, 400
CASES = {
    "bfloat16_3e-4": (torch.bfloat16, 3e-4),
    "bfloat16_3e-3": (torch.bfloat16, 3e-3),
    "float32_3e-4": (torch.float32, 3e-4),
}
DDP = Plan([Sync(what="gradients")])
ONE_BIT = plans.slow_link(48, fragments=4, overlap=12, bits=1)
SIGNS = plans.slow_link(48, fragments=4, overlap=12, codec=ErrorFeedback(Sign(511), decay=0.5))
"""With a block of 512 it would be the codec of ``bits=1``, which the engine replaces for weights of 16 bits."""


@cache
def pretrained() -> Training:
    """The model that all cases start from."""
    training = Training(argparse.Namespace(layers=2, width=32, workers=2, steps=PRETRAINING), 6e-3, 0)
    training.run(Plan(), 1, PRETRAINING)
    return training


def held_out(weights: Mapping[str, Tensor], dtype: torch.dtype) -> float:
    """The loss of weights that are stored in a type."""
    start = pretrained()
    rounded = {name: weight.detach().to(dtype).float() for name, weight in weights.items()}
    return float(loss(start.model, rounded, start.text.held_out()))


def finetuned(plan: Plan, dtype: torch.dtype, lr: float) -> Simulation:
    """Train at a constant rate, so that the replicas are still apart at the end. The passes compute in float32."""
    start = pretrained()

    def backward(rank: int, weights: dict[str, Tensor], step: int) -> None:
        wide = {name: weight.float() for name, weight in weights.items()}
        torch.autograd.backward(loss(start.model, wide, start.text.batch(rank, PRETRAINING + step)))

    weights = {name: weight.to(dtype) for name, weight in start.weights.items()}
    return Simulation(plan, 2, lambda _: weights, backward, lambda own: torch.optim.AdamW(own, lr, fused=True)).run(
        STEPS
    )


def exact_mean(run: Simulation) -> dict[str, Tensor]:
    """End the run as ``evaluate="consensus"`` does."""
    run.finish()
    return {name: run.stacked(name).float().mean(0) for name in run.replicas[0]}


def compressed_mean(run: Simulation) -> dict[str, Tensor]:
    """The final model of ``evaluate="auto"`` on a slow link."""
    found = {}
    for k, lane in enumerate(run.engines[0].flat.lanes):
        mean = lockstep([CompressedMean(engine)(engine.flat.lanes[k]) for engine in run.engines])[0]
        found |= {field.name: field.of(mean) for field in lane.fields}
    return found


def measure(case: str) -> Result:
    """Return the held-out losses of one type and learning rate."""
    dtype, lr = CASES[case]
    run = finetuned(ONE_BIT, dtype, lr)
    found = {"start": held_out(pretrained().weights, dtype)}
    found["shared"] = held_out(anchors_of(run.engines[0]), dtype)
    found["compressed"] = held_out(compressed_mean(run), dtype)
    found["exact"] = held_out(exact_mean(run), dtype)
    found["ddp"] = held_out(exact_mean(finetuned(DDP, dtype, lr)), dtype)
    if dtype != torch.float32:
        found["signs"] = held_out(exact_mean(finetuned(SIGNS, dtype, lr)), dtype)
    return found

"""Simulations of plans that follow the link."""

import pytest
import torch

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.engine.sync_runner import lanes_of
from lightning_dopt.engine.traits import ReplicaTraits

SHAPES = {f"layer.{k}.weight": (32, 32) for k in range(4)}
STEP = 0.2
FAST, SLOW = dopt.Link(mbit=1, ms=5), dopt.Link(mbit=0.002, ms=5)
"""A fragment has 544 bytes in four bits, and 136 in one."""
TARGETS = torch.randn(8, 4, 32, 32, generator=torch.Generator().manual_seed(0))


@pytest.fixture(autouse=True)
def plain_signs(monkeypatch):
    """Under SGD, signs are rotated, and that would pad fragments this small to twice their size. Import this where bytes count."""
    monkeypatch.setattr(ReplicaTraits, "rotates_signs", property(lambda traits: traits.has_16_bits))


def start(rank):
    return {name: torch.zeros(shape) for name, shape in SHAPES.items()}


def backward(rank, parameters, step):
    for parameter, target in zip(parameters.values(), TARGETS[rank], strict=True):
        parameter.grad = parameter.detach() - target


def sgd(parameters):
    return torch.optim.SGD(parameters, lr=0.02)


def simulation(link=None, n=2, optimizer=sgd, **options):
    run = dopt.Simulation(plans.slow_link(**options), n, start, backward, optimizer, link, STEP)
    # The targets differ, and with matrices this small the reports of control variates would be as long as a message.
    for engine in run.engines:
        for lane in lanes_of(engine.runners):
            lane.variates = None
    return run

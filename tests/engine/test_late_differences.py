"""Buffers and weights that begin to differ late in a run are still noticed, on simulated ranks."""

import pytest
import torch

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.comm import SimulatedWorld, lockstep
from lightning_dopt.strategies.base import safety_net


def engines_of(plan, buffers):
    worlds = SimulatedWorld.create(len(buffers))
    return [
        dopt.Engine(plan, {"weight": torch.ones(4, 4, requires_grad=True)}, world, {"table": buffer})
        for world, buffer in zip(worlds, buffers, strict=True)
    ]


@pytest.mark.parametrize(("written", "reviewed"), [(5, 8), (70, 96)])
@torch.no_grad()
def test_gossip_averages_a_buffer_from_its_next_review_on(written, reviewed):
    buffers = [torch.zeros(300) for _ in range(4)]
    engines = engines_of(plans.gossip(), buffers)
    for step in range(1, reviewed + 2):
        if step == written:
            buffers[0].fill_(4.0)
        lockstep([engine.after_step() for engine in engines])
    assert torch.stack(buffers).eq(1.0).all()


@torch.no_grad()
def test_ranks_that_part_at_step_200_are_named_at_step_256():
    first, second = engines_of(plans.compressed_ddp(), [torch.zeros(1)] * 2)
    first.run = lambda own: lockstep([own, safety_net._apart(second, second.world)])[0]
    net = safety_net.SafetyNet(lambda: first, compares=True)

    def train(steps):
        for _ in range(steps):
            first.count()
            net.after_step()

    train(200)
    second.parameters["weight"].add_(0.1)
    with pytest.warns(UserWarning, match="step 256: .* different weights"):
        train(56)

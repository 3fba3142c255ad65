"""Phases of a plan: what a sync remembers of the parameters is worth nothing once somebody else has moved them."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from lightning_dopt import Plan, Simulation, Sync, plans
from lightning_dopt.compress import ErrorFeedback, TopK
from lightning_dopt.outer import SGD, Nesterov
from lightning_dopt.sync.schedules import After, Every, Until

TARGETS = (0.0, 1.0, 2.0, 3.0)


def simulation(plan: Plan, lr: float = 0.1) -> Simulation:
    """Four ranks whose optimum is 1.5."""

    def backward(rank: int, replica: dict[str, Tensor], step: int) -> None:
        replica["x"].grad = replica["x"].detach() - TARGETS[rank]

    return Simulation(plan, 4, lambda _: {"x": torch.zeros(8)}, backward, lambda ps: torch.optim.SGD(ps, lr=lr))


DENSE = Sync(Until(200, Every(1)))
PHASES = {
    "DiLoCo after dense steps": [DENSE, Sync(After(200, Every(10)), outer=Nesterov())],
    "DiLoCo after rare averages": [Sync(Until(200, Every(7))), Sync(After(200, Every(10)), outer=Nesterov())],
    "another period": [Sync(Until(200, Every(5)), outer=Nesterov()), Sync(After(200, Every(10)), outer=Nesterov())],
    "a codec from some step on": [DENSE, Sync(After(200, Every(5)), signal="delta", codec=ErrorFeedback(TopK(0.25)))],
}


@pytest.mark.slow
@pytest.mark.parametrize("name", PHASES)
def test_replicas_at_the_optimum_stay_there(name: str) -> None:
    run = simulation(Plan(PHASES[name])).run(200)
    assert float((run.stacked().mean(0) - 1.5).abs().max()) < 0.01
    worst = max(float((run.run(1).stacked().mean(0) - 1.5).abs().max()) for _ in range(100))
    assert worst < 0.02


def test_a_phase_begins_with_a_plain_average_and_goes_on_as_if_it_began_there() -> None:
    """After it the second phase equals a run of its own from the same weights."""
    second = Nesterov()
    run = simulation(Plan([Sync(Until(3, Every(1))), Sync(After(3, Every(2)), outer=second)])).run(5)
    start = run.stacked()[0].clone()
    assert bool((run.stacked() == start).all())
    alone = simulation(Plan([Sync(Every(2), outer=second)]))
    for engine, replica in zip(alone.engines, alone.replicas, strict=True):
        replica["x"].data.copy_(start)
        for lane in engine.runners[0].lanes:
            lane.renew()
    torch.testing.assert_close(run.run(6).stacked(), alone.run(6).stacked(), rtol=0, atol=0)


def test_two_outer_optimizers_at_once_are_refused() -> None:
    with pytest.raises(ValueError, match=r"two outer optimizers.*Until\(\.\.\.\) and After"):
        Plan([Sync(Every(2), outer=Nesterov()), Sync(Every(10), outer=SGD(1.0))])


def test_written_weights_are_no_progress() -> None:
    """All replicas are set to 5 in the middle of a round; without a learning rate they stay there."""
    run = simulation(plans.diloco(4), lr=0.0).run(6)
    with torch.no_grad():
        for replica in run.replicas:
            replica["x"].fill_(5.0)
    run._all(type(run.engines[0]).restart, run.alive)
    assert bool((run.run(12).stacked() == 5.0).all())

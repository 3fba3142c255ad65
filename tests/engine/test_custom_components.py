"""Custom components are asked what built-in ones are: with the same answers a run is the same, whatever the classes."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from lightning_dopt import Delay, Every, OnePeerExponential, OneRound, Plan, Simulation, Sync
from lightning_dopt.compress import Difference, Memory, TopK
from lightning_dopt.outer import SGD, Outer
from lightning_dopt.sync.apply import Apply, Replace
from lightning_dopt.sync.schedules import When

N = 4


class Late(Apply):
    """As ``OneRound()``."""

    at_next_send = True

    def __init__(self) -> None:
        self.merge = Replace()

    def share(self, size: int) -> float:
        return 0.0


class Copies(Memory):
    """As ``Difference(codec, 0.5)``."""

    keys = ("own", "mixed")
    moved = ("own", 1.0)
    codes_values = needs_sum = neighbor_copies = tolerates_loss = True
    gamma = 0.5

    def load(self, signal: Tensor, state: dict[str, Tensor]) -> Tensor:
        return Difference(self.codec, self.gamma).load(signal, state)

    def received(self, mixed: Tensor, own: Tensor, signal: Tensor, state: dict[str, Tensor]) -> Tensor:
        return Difference(self.codec, self.gamma).received(mixed, own, signal, state)


class Third(When):
    """As ``Every(3)``."""

    period = 3
    rate = 1 / 3

    def __init__(self) -> None:
        pass

    def due(self, step: int) -> bool:
        return step % 3 == 0


class Fast(Outer):
    """Plain SGD with a rate that diverges."""

    def __init__(self) -> None:
        pass

    def build(self, anchors: list[Tensor]) -> torch.optim.Optimizer:
        return torch.optim.SGD(anchors, lr=3.0)

    def as_sgd(self) -> tuple[float, float, bool]:
        return 3.0, 0.0, False


def trained(sync: Sync) -> Tensor:
    def backward(rank: int, replica: dict[str, Tensor], step: int) -> None:
        replica["x"].grad = replica["x"].detach() - rank * torch.arange(20.0)

    start = {"x": torch.zeros(20)}
    run = Simulation(Plan([sync]), N, lambda _: start, backward, lambda ps: torch.optim.SGD(ps, lr=0.1))
    return run.run(10).finish().stacked()


@pytest.mark.parametrize(
    ("custom", "known"),
    [
        (Sync(Every(3), signal="delta", apply=Late()), Sync(Every(3), signal="delta", apply=OneRound())),
        (
            Sync(topology=OnePeerExponential(), codec=Copies(TopK(0.2))),
            Sync(topology=OnePeerExponential(), codec=Difference(TopK(0.2), 0.5)),
        ),
        (Sync(Third(), apply=Delay(2)), Sync(Every(3), apply=Delay(2))),
    ],
    ids=["apply", "memory", "schedule"],
)
def test_a_custom_component_does_what_a_built_in_one_does(custom: Sync, known: Sync) -> None:
    assert torch.equal(trained(custom), trained(known))


def test_a_custom_outer_optimizer_is_warned_of_like_a_built_in_one() -> None:
    for outer in (Fast(), SGD(3.0)):
        with pytest.warns(UserWarning, match="there lr must be below 2.00 at momentum 0"):
            Sync(Every(3), outer=outer)

"""A message owns its memory: what a rank's error memory does after packing changes nothing that is under way."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
from torch import Tensor

from lightning_dopt import Plan, Simulation, Sync, plans
from lightning_dopt.compress import (
    DGC,
    EF21,
    GMF,
    DeepSqueeze,
    DenseBelow,
    Difference,
    EControl,
    ErrorFeedback,
    Int8,
    LowRank,
    TopK,
)
from lightning_dopt.compress.base import Codec, Compressor
from lightning_dopt.sync.schedules import Every
from lightning_dopt.topology import Ring

MEMORIES: dict[str, Callable[[Compressor], Codec]] = {
    "ErrorFeedback": ErrorFeedback,
    "EF21": EF21,
    "EControl": lambda codec: EControl(codec, 0.1),
    "DGC": lambda codec: DGC(codec, momentum=0.0),
    "GMF": lambda codec: GMF(codec, momentum=0.0),
    "Difference": Difference,
    "DeepSqueeze": lambda codec: DeepSqueeze(codec, 0.5),
}


def ends(plan: Plan, n: int = 2) -> Tensor:
    """Where ``n`` ranks end whose targets are 1, 2, ... in float32, with tensors that every codec sends whole."""

    def backward(rank: int, replica: dict[str, Tensor], step: int) -> None:
        for tensor in replica.values():
            tensor.grad = tensor.detach() - (rank + 1.0)

    start = {"x": torch.zeros(6), "y": torch.zeros(3)}
    simulation = Simulation(plan, n, lambda _: start, backward, lambda ps: torch.optim.SGD(ps, lr=0.2))
    return simulation.run(80).stacked()


@pytest.mark.slow
@pytest.mark.parametrize("codec", [DenseBelow(TopK(0.1), 100), LowRank(2)], ids=repr)
@pytest.mark.parametrize("transport", ["auto", "two_phase"])
@pytest.mark.parametrize("name", MEMORIES)
def test_what_travels_whole_is_exact_with_every_memory(name: str, transport: str, codec: Compressor) -> None:
    if transport == "two_phase" and name in ("GMF", "Difference", "DeepSqueeze"):
        pytest.skip("does not support a second phase")
    if name == "GMF" and isinstance(codec, LowRank):
        pytest.skip("chooses elements")
    memory = MEMORIES[name](codec)
    if name in ("Difference", "DeepSqueeze"):
        torch.testing.assert_close(ends(Plan([Sync(codec=memory, topology=Ring())]), 3).mean(0), torch.full((6,), 2.0))
        return
    gradients = Plan([Sync(what="gradients", codec=memory, transport=transport)])  # type: ignore[arg-type]
    torch.testing.assert_close(ends(gradients), torch.full((2, 6), 1.5), rtol=0, atol=1e-4)
    if not isinstance(memory, DGC):
        rounds = Plan([Sync(Every(2), signal="delta", codec=memory, transport=transport)])  # type: ignore[arg-type]
        torch.testing.assert_close(ends(rounds), torch.full((2, 6), 1.5), rtol=0, atol=1e-4)


@pytest.mark.parametrize(
    "plan", [plans.dgc(), plans.dilocox(4), plans.compressed_ddp(Int8())], ids=["dgc", "dilocox", "int8"]
)
def test_vectors_alone_are_trained(plan: Plan) -> None:
    assert float((ends(plan) - 1.5).abs().max()) < 0.05

"""Messages packed in the background: no two streams of a GPU race for the same memory."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor

import lightning_dopt as dopt
from lightning_dopt import ProcessGroupWorld, plans
from lightning_dopt.comm.pending import PendingWork
from lightning_dopt.engine import side_stream
from tests.support.problems import momentum_sgd, mosaic_run
from tests.support.stream_rules import Streams

Ranks = Callable[..., list[Any]]
PLANS: dict[str, Callable[[], dopt.Plan]] = {
    "streaming_diloco": lambda: plans.streaming_diloco(4, fragments=2, overlap=2),
    "eager": lambda: plans.eager_diloco(3, codec=dopt.Int8()),
    "delayed feedback": lambda: dopt.Plan(
        [dopt.Sync(when=dopt.Every(3), codec=dopt.ErrorFeedback(dopt.TopK(0.2)), apply=dopt.Delay(2))]
    ),
    "low rank": lambda: dopt.Plan(
        [
            dopt.Sync(
                when=dopt.Every(3),
                codec=dopt.ErrorFeedback(dopt.LowRank(1)),
                outer=dopt.Nesterov(0.2),
                apply=dopt.OneRound(),
            )
        ]
    ),
    "gossip": lambda: dopt.Plan(
        [dopt.Sync(when=dopt.Every(2), codec=dopt.Difference(dopt.Int8()), topology=dopt.Ring(), apply=dopt.Delay(1))],
        checksum=True,
    ),
}


def train(world: ProcessGroupWorld, plan: dopt.Plan) -> Tensor:
    weights, _, _ = mosaic_run(world, plan, 9, momentum_sgd, None)
    return torch.cat([weight.flatten() for weight in weights.values()])


def on_streams(world: ProcessGroupWorld, plan: dopt.Plan, joined: bool = True) -> tuple[Tensor, int]:
    streams, wait = Streams(), PendingWork.wait

    def waits(work: Any) -> Any:
        streams.transferred()
        return wait(work)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(side_stream, "functions_of", lambda device: streams)
        patch.setattr(side_stream, "has_streams", lambda device: True)
        patch.setattr(PendingWork, "wait", waits)
        if not joined:
            patch.setattr(side_stream.SideStream, "join", lambda self: None)
        with streams:
            return train(world, plan), streams.streams


@pytest.mark.parametrize("name", PLANS)
def test_no_stream_uses_memory_of_another_too_early(name: str, ranks: Ranks) -> None:
    expected = ranks(train, 2, PLANS[name]())
    for here, (there, streams) in zip(expected, ranks(on_streams, 2, PLANS[name]()), strict=True):
        assert streams > 0
        assert here.equal(there)


def test_a_forgotten_join_is_found(ranks: Ranks) -> None:
    with pytest.raises(AssertionError, match="on two streams, in no order"):
        ranks(on_streams, 2, PLANS["delayed feedback"](), False)

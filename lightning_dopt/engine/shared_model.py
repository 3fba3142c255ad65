"""The shared model of ``slow_link``, and the ways to spare a mean of the replicas in float32.

The shared model consists of the anchors, which all ranks have anyway. It lacks the steps since each fragment's last round. To
include these, ranks need to send only their distance from it, for which a few bits suffice.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import chain
from typing import TYPE_CHECKING

import torch
from torch import Size, Tensor

from lightning_dopt.comm.world import Comm
from lightning_dopt.compress import QSGD, ErrorFeedback
from lightning_dopt.compress.quantize import Blockwise
from lightning_dopt.engine.channel import Channel
from lightning_dopt.engine.flight import Flight
from lightning_dopt.engine.mean import PART_BYTES, one_ahead
from lightning_dopt.engine.phased import make_channel
from lightning_dopt.engine.sync_runner import anchors_by_name, of_parameters
from lightning_dopt.flat.slots import Field, Lane
from lightning_dopt.plan import Sync

if TYPE_CHECKING:
    from lightning_dopt.engine.engine import Engine

LABEL = "final mean"
"""Name of the compressed mean in the ledger."""


def anchors_of(engine: Engine) -> dict[str, Tensor]:
    """Return the anchors that are up to date, by the name of their parameter. The names are the same on all ranks."""
    return anchors_by_name(runner for runner in of_parameters(engine.runners) if not runner.stale)


def applied_rounds(engine: Engine) -> float:
    """Return the rounds that have moved the shared model, as a mean over its lanes. It is the same on all ranks."""
    counts = [runner.rounds - len(lane.flights) for runner in of_parameters(engine.runners) for lane in runner.lanes]
    return sum(counts) / max(len(counts), 1)


def _round_sync(engine: Engine) -> Sync:
    return next(sync for sync in engine.plan if sync.what.slot == "parameters")


class _Int3(QSGD):
    """Integers from -3 to 3, rounded to nearest. Zero is a level, so masked weights and padding rows stay as they are."""

    stochastic = False
    variance = Blockwise.variance  # type: ignore[assignment]
    _steps = Blockwise._steps

    def __init__(self) -> None:
        super().__init__(levels=3, block=256)


def compressed_bytes(count: int) -> int:
    """Return the bytes of one replica's distance from the shared model."""
    return _Int3().payload_bytes((count,))


class CompressedMean:
    """Averages replicas by their compressed distances from the shared model. It changes nothing in the engine.

    Args:
        engine: The engine.
    """

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self.anchors: Mapping[str, Tensor] = anchors_of(engine)
        # Error feedback has no later message to mend here, but it lets more than two sites send in two phases.
        self._sync = Sync(signal="delta", codec=ErrorFeedback(_Int3()), topology=_round_sync(engine).topology)

    def channel(self, message: Tensor) -> Channel:
        """Return a channel for one message. Like a round, it crosses a slow link once for each site."""
        lane = Lane(message, [Field(LABEL, 0, Size([len(message)]))])
        return make_channel(self._sync, lane, self.engine.world, self.engine.plan.seed, LABEL)

    def __call__(self, part: Lane) -> Comm[Tensor]:
        """Begin to send a part of a lane, and return the coroutine of its mean."""
        value = part.live.to(part.message_dtype, copy=True)
        if any(field.name not in self.anchors for field in part.fields):
            return self.engine.mean.mean(value, "consensus")
        self._add_anchors(part, value, -1.0)
        messages = torch.split(value, PART_BYTES // value.itemsize)
        flights = (self.channel(message).launch(message, self.engine.step, 0) for message in messages)

        def finish(first: Flight) -> Comm[Tensor]:
            for message, flight in zip(messages, one_ahead(chain([first], flights)), strict=True):
                message.copy_((yield from flight.finish()))
            self._add_anchors(part, value, 1.0)
            return value

        return finish(next(flights))

    def _add_anchors(self, part: Lane, value: Tensor, sign: float) -> None:
        for field in part.fields:
            # Rounded as the weights are, so that a weight that has not moved has no distance.
            field.of(value).add_(self.anchors[field.name].to(value.device, part.live.dtype), alpha=sign)

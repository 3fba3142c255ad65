"""Gossip that averages the momentum together with the weights, which reduces the bias of momentum."""

from __future__ import annotations

import torch
from torch import Tensor

from lightning_dopt._utils.checks import check_float
from lightning_dopt.corrections.base import BoundCorrection, Context, Correction, PlanLike
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import Lane


class MixedMomentum(Correction):
    """DmSGD with mixed momentum: ``m <- W (momentum m + g)``, and the inner optimizer steps with ``m``.

    The plan's sync of the gradients sends the momentum, so the inner optimizer should be plain SGD. Compared to gossip with local
    momentum it sends twice the bytes and has less bias on heterogeneous data.

    Args:
        momentum: Momentum in [0, 1).

    Raises:
        ValueError: ``momentum`` outside [0, 1), or a plan without a sync of the gradients and one of the parameters.

    Source: Yu, Jin, Yang, "On the Linear Speedup Analysis of Communication Efficient Momentum SGD for Distributed
    Non-Convex Optimization", arXiv 1905.03817.
    """

    slots = frozenset({"gradients"})

    def __init__(self, momentum: float = 0.9) -> None:
        self.momentum = check_float("MixedMomentum", "momentum", momentum, 0.0, 1.0, open_high=True)

    def check(self, plan: PlanLike) -> None:
        """See :meth:`Correction.check`."""
        slots = [s.what.slot for s in plan if not s.when.at_end]
        if slots.count("gradients") != 1 or "parameters" not in slots:
            raise RefusalError("MixedMomentum: needs a plan with one sync of the gradients and one of the parameters")

    def bind(self, context: Context) -> BoundCorrection:
        """See :meth:`Correction.bind`."""
        return _BoundMixedMomentum(self.momentum)


class _BoundMixedMomentum(BoundCorrection):
    slots = frozenset({"gradients"})

    def __init__(self, momentum: float) -> None:
        self.momentum = momentum
        self.buffers: dict[str, Tensor] = {}

    def prepare(self, slot: str, lanes: list[Lane]) -> None:
        for lane in lanes:
            zero = torch.zeros(lane.numel, dtype=lane.message_dtype, device=lane.live.device)
            self.buffers[lane.fields[0].name] = zero

    def publish(self, slot: str, lane: Lane, message: Tensor) -> None:
        message.add_(self.buffers[lane.fields[0].name], alpha=self.momentum)

    def on_applied(self, slot: str, lane: Lane, sent: Tensor, new: Tensor, steps: int) -> None:
        self.buffers[lane.fields[0].name].copy_(lane.live)

    def state(self) -> dict[str, Tensor]:
        return {f"m.{name}": m for name, m in self.buffers.items()}

"""K-GT: gradient tracking that stays exact with several local steps per exchange."""

from __future__ import annotations

from collections.abc import Collection

import torch
from torch import Tensor

from lightning_dopt.corrections.base import BoundCorrection, Context, Correction, PlanLike
from lightning_dopt.corrections.control_variate import fields, gradients, index, numbered, zeros
from lightning_dopt.corrections.exact_diffusion import single_value_sync
from lightning_dopt.corrections.gradient_tracking import check_sums
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import Lane


class LocalTracking(Correction):
    """K-GT: takes local steps with the corrected gradient ``g + c``, and updates ``c`` once per round.

    With ``z`` the mean of ``g + c`` over the round, ``c <- c - z + W z``. The ``c_i`` of all ranks sum to zero, and ``c_i``
    converges to the mean gradient minus rank ``i``'s gradient. So there is no bias for any number of local steps and any inner
    optimizer. The plan needs a sync of ``what="tracker"`` (the message ``z``) and one of the parameters, with the same schedule
    and topology: twice the bytes of plain local SGD.

    Raises:
        ValueError: the plan lacks one of the two syncs, they differ in schedule or topology, or the matrix does not preserve
            a mean.

    Source: Liu, Lin, Koloskova, Stich, "Decentralized Gradient Tracking with Local Steps" (K-GT), arXiv 2301.01313.
    """

    slots = frozenset({"tracker"})

    def check(self, plan: PlanLike) -> None:
        """See :meth:`Correction.check`."""
        trackers, mixing = [s for s in plan if s.what.slot == "tracker"], single_value_sync("LocalTracking", plan)
        if len(trackers) != 1 or (trackers[0].when, trackers[0].topology) != (mixing.when, mixing.topology):
            raise RefusalError(
                "LocalTracking: needs one sync of what='tracker' with the same when and topology as that of the parameters"
            )

    def check_size(self, plan: PlanLike, n: int) -> None:
        """See :meth:`Correction.check_size`."""
        check_sums("LocalTracking", single_value_sync("LocalTracking", plan).topology, n)

    def bind(self, context: Context) -> BoundCorrection:
        """See :meth:`Correction.bind`."""
        return _BoundLocalTracking(context)


class _BoundLocalTracking(BoundCorrection):
    slots = frozenset({"tracker"})
    restarts = True

    def __init__(self, context: Context) -> None:
        self.context = context
        self.c, self.total = zeros(context.lanes), zeros(context.lanes)
        self.steps = torch.zeros(1, dtype=torch.int64)

    def on_gradient(self, names: Collection[str]) -> None:
        totals = fields(self.context.lanes, self.total, names)
        for (gradient, c), (_, total) in zip(gradients(self.context, self.c, names), totals, strict=True):
            total.add_(gradient)
            gradient.add_(c)

    def on_stepped(self) -> None:
        self.steps += 1

    def publish(self, slot: str, lane: Lane, message: Tensor) -> None:
        k = index(self.context.lanes, lane)
        torch.div(self.total[k], max(1, int(self.steps)), out=message).add_(self.c[k])

    def on_applied(self, slot: str, lane: Lane, sent: Tensor, new: Tensor, steps: int) -> None:
        k = index(self.context.lanes, lane)
        self.c[k].copy_(lane.live).sub_(self.total[k].div_(max(1, int(self.steps))))
        self.total[k].zero_()
        if k == len(self.c) - 1:
            self.steps.zero_()

    def state(self) -> dict[str, Tensor]:
        return numbered(c=self.c, g=self.total) | {"steps": self.steps}

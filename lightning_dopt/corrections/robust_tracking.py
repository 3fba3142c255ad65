"""Gradient tracking that is robust to noisy messages."""

from __future__ import annotations

from collections.abc import Collection

from torch import Tensor

from lightning_dopt.corrections.base import BoundCorrection, Context, Correction, PlanLike
from lightning_dopt.corrections.control_variate import gradients, index, numbered, zeros
from lightning_dopt.corrections.exact_diffusion import single_value_sync
from lightning_dopt.corrections.gradient_tracking import check_sums
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import Lane
from lightning_dopt.sync.schedules import Every


class RobustTracking(Correction):
    """Gradient tracking of accumulated gradients, for quantized or noisy messages.

    Each rank keeps ``s``, the sum of its gradients times their learning rates, and mixes it: ``s+ = s + b_t (W s - s) + lr_t
    g`` with the gain ``b_t`` of ``combine=Damped(...)``; the inner optimizer sees ``(s+ - s) / lr_t``. The effect of noise on
    ``s`` decays with ``b_t``. The tracker of :class:`GradientTracking` accumulates all noise instead, and slowly diverges. If
    ``lr_t`` and ``b_t`` both decay like ``1 / t``, the mean square error decays like ``1 / t``.

    The plan needs a sync of ``what="tracker"`` and one of the parameters with ``order="awc"``, both in every step and with the same
    topology. The corrected gradients must not be clipped.

    Raises:
        ValueError: the plan lacks one of the two syncs, or they are not supported.

    Source: Pu, "A Robust Gradient Tracking Method for Distributed Optimization over Directed Networks", arXiv 2003.13980,
    on undirected graphs; the idea of VRA-DGT and VRA-DSGT without their estimator of the neighbors' values.
    """

    slots = frozenset({"tracker"})

    def check(self, plan: PlanLike) -> None:
        """See :meth:`Correction.check`."""
        trackers, mixing = [s for s in plan if s.what.slot == "tracker"], single_value_sync("RobustTracking", plan)
        if len(trackers) != 1 or trackers[0].topology != mixing.topology:
            raise RefusalError(
                "RobustTracking: needs one sync of what='tracker' with the same topology as the parameters"
            )
        if any(s.when != Every(1) for s in (trackers[0], mixing)):
            raise RefusalError("RobustTracking: needs both syncs in every step, when=Every(1)")
        if mixing.apply.order != "awc":
            raise RefusalError(
                f"RobustTracking: needs apply=Blocking(order='awc') for the parameters, got {mixing.apply!r}"
            )

    def check_size(self, plan: PlanLike, n: int) -> None:
        """See :meth:`Correction.check_size`."""
        check_sums("RobustTracking", single_value_sync("RobustTracking", plan).topology, n)

    def bind(self, context: Context) -> BoundCorrection:
        """See :meth:`Correction.bind`."""
        return _BoundRobustTracking(context)


class _BoundRobustTracking(BoundCorrection):
    slots = frozenset({"tracker"})
    restarts = True

    def __init__(self, context: Context) -> None:
        self.context = context
        self.s, self.mixed = zeros(context.lanes), zeros(context.lanes)

    def on_gradient(self, names: Collection[str]) -> None:
        for k, lane in enumerate(self.context.lanes):
            chosen = [field for field in lane.fields if field.name in names]
            for field in chosen:
                s, mixed = field.of(self.s[k]), field.of(self.mixed[k])
                rate = self.context.lr(field.name)
                for gradient, _ in gradients(self.context, self.s, [field.name]):
                    new = mixed.add(gradient, alpha=rate)
                    if rate > 0:  # with a learning rate of zero nothing changes
                        gradient.copy_(new.sub(s).div_(rate))
                    s.copy_(new)

    def publish(self, slot: str, lane: Lane, message: Tensor) -> None:
        message.copy_(self.s[index(self.context.lanes, lane)])

    def on_applied(self, slot: str, lane: Lane, sent: Tensor, new: Tensor, steps: int) -> None:
        self.mixed[index(self.context.lanes, lane)].copy_(lane.live)

    def state(self) -> dict[str, Tensor]:
        return numbered(s=self.s, m=self.mixed)

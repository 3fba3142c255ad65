"""Gradient tracking: each rank estimates the mean gradient of all ranks, with a second message per step."""

from __future__ import annotations

from typing import Literal

import torch
from torch import Tensor

from lightning_dopt._utils.checks import check_choice
from lightning_dopt.corrections.base import BoundCorrection, Context, Correction, PlanLike
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import Lane
from lightning_dopt.topology.base import Topology

Form = Literal["atc", "semi"]


class GradientTracking(Correction):
    """Gradient tracking (DSGT, NEXT, DIGing): replaces the gradient by a tracker ``y`` of the mean gradient.

    The plan's sync of the gradients sends the tracker, and the inner optimizer gets the result as its gradient:

    * ``"atc"``: ``y <- W (y + g - g_previous)``; stable for learning rates as large as those of centralized SGD (DSGT, NEXT);
    * ``"semi"``: ``y <- W y + g - g_previous``. With ``order="awc"`` for the parameters this is DIGing, which needs
      smaller steps; with ``Difference`` codecs on both syncs as well, BEER.

    ``sum_i y_i = sum_i g_i`` always holds (with stationary weights ``lambda``: ``sum_i lambda_i y_i = sum_i lambda_i g_i``),
    so ranks converge to the optimum of the (weighted) mean loss on heterogeneous data, also with Adam.

    The plan needs a sync of the gradients and one of the parameters with the same topology. Its mixing matrix must be fixed, or
    column-stochastic in every round. If it is column-stochastic but not row-stochastic, the parameters need ``combine=PushSum()``,
    which gives Push-DIGing.

    Args:
        form: Order of averaging and tracking, see above.

    Raises:
        ValueError: an unknown form, a plan that lacks one of the two syncs, or syncs with different or unsupported topologies.

    Source: Di Lorenzo, Scutari, "NEXT", arXiv 1602.00591; Nedic, Olshevsky, Shi, "DIGing", arXiv 1607.03218.
    """

    slots = frozenset({"gradients"})
    sharded = True
    tolerates_rest = True

    def __init__(self, form: Form = "atc") -> None:
        check_choice("GradientTracking", "form", form, ("atc", "semi"))
        self.form: Form = form

    def check(self, plan: PlanLike) -> None:
        """See :meth:`Correction.check`."""
        by_slot = {
            slot: [s for s in plan if s.what.slot == slot and not s.when.at_end] for slot in ("gradients", "parameters")
        }
        if any(len(syncs) != 1 for syncs in by_slot.values()):
            raise RefusalError(
                "GradientTracking: needs a plan with one sync of the gradients and one of the parameters"
            )
        if by_slot["gradients"][0].topology != by_slot["parameters"][0].topology:
            raise RefusalError("GradientTracking: gradients and parameters need the same topology")

    def check_size(self, plan: PlanLike, n: int) -> None:
        """See :meth:`Correction.check_size`."""
        for sync in plan:
            if sync.what.slot == "gradients":
                check_sums("GradientTracking", sync.topology, n)

    def bind(self, context: Context) -> BoundCorrection:
        """See :meth:`Correction.bind`."""
        return _BoundTracking(self.form)


def check_sums(owner: str, topology: Topology, n: int) -> None:
    """Check that the mixing matrix preserves a (weighted) mean.

    Raises:
        ValueError: columns do not sum to one, and the matrix changes over time, so there are no stationary weights.
    """
    topology.check(n)
    fixed = topology.period(n) == 1 and topology.row_stochastic(n)
    if not topology.column_stochastic(n) and not fixed:
        raise RefusalError(
            f"{owner}: {topology!r} with {n} ranks does not preserve the mean (columns of its matrix do not "
            "sum to one); use a doubly stochastic topology"
        )


class _BoundTracking(BoundCorrection):
    slots = frozenset({"gradients"})
    restarts = True

    def __init__(self, form: Form) -> None:
        self.form = form
        self.trackers: dict[str, tuple[Tensor, Tensor]] = {}
        self.changes: dict[str, Tensor] = {}

    def _of(self, lane: Lane) -> tuple[Tensor, Tensor]:
        """Return the tracker and the previous gradient of a lane, initially zero."""
        name = lane.fields[0].name
        if name not in self.trackers:
            zero = torch.zeros(lane.numel, dtype=lane.message_dtype, device=lane.live.device)
            self.trackers[name] = (zero, zero.clone())
        return self.trackers[name]

    def prepare(self, slot: str, lanes: list[Lane]) -> None:
        for lane in lanes:
            self._of(lane)

    def publish(self, slot: str, lane: Lane, message: Tensor) -> None:
        y, previous = self._of(lane)
        change = message - previous
        previous.copy_(message)
        if self.form == "atc":
            message.copy_(y).add_(change)
        else:
            message.copy_(y)
            self.changes[lane.fields[0].name] = change

    def on_applied(self, slot: str, lane: Lane, sent: Tensor, new: Tensor, steps: int) -> None:
        y = self._of(lane)[0].copy_(lane.live)
        if self.form == "semi":
            lane.live.copy_(y.add_(self.changes.pop(lane.fields[0].name)))

    def state(self) -> dict[str, Tensor]:
        return {f"{kind}.{name}": t for name, pair in self.trackers.items() for kind, t in zip("yg", pair, strict=True)}

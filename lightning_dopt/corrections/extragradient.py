"""MASHA: extragradient steps with compressed messages, for min-max problems."""

from __future__ import annotations

from collections.abc import Collection

from torch import Tensor

from lightning_dopt._utils.checks import check_float
from lightning_dopt.corrections.ascend import Ascend
from lightning_dopt.corrections.base import BoundCorrection, Context, Correction, PlanLike
from lightning_dopt.corrections.control_variate import numbered, zeros
from lightning_dopt.corrections.loss_weights import LossWeights
from lightning_dopt.corrections.two_gradients import BoundExcursion
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import Lane


class Extragradient(Correction):
    """MASHA1 and MASHA2: extragradient steps that send changes of the gradient since a reference point.

    Let ``F_i`` be the gradient of rank ``i`` (with :class:`Ascend`, the operator of a min-max problem), ``F`` the mean.
    All ranks keep the reference point ``w`` and ``F(w)``, and each rank its ``F_i(w)``. One step:

    * ``zbar = tau z + (1 - tau) w``, ``zh = zbar - lr F(w)``; the forward and backward pass run at ``zh``;
    * each rank sends ``F_i(zh) - F_i(w)``; the inner optimizer steps from ``zbar`` with ``F(w)`` plus the mean of these
      differences. With SGD this is ``z = zh - lr mean_i C(F_i(zh) - F_i(w))``.

    The plan needs two syncs over the complete graph:

    * ``what="gradients"`` sends the differences in every step. An unbiased codec gives MASHA1, ``ErrorFeedback`` around a
      contractive one MASHA2.
    * ``what="reference"`` sends ``F_i`` uncompressed in the steps that move the reference point. There ``w = z`` is set first,
      and the step takes two passes on the same batch. It must be due at step 1. In the papers it is due with probability ``1 -
      tau``, at the same steps on all ranks; a good value is the codec's compression ratio. If it is due in every step, this is
      the plain extragradient method.

    With full gradients it converges on heterogeneous data at a constant learning rate, while gradient descent and extragradient
    with compressed gradients do not. Replicas stay equal. It does not support gradient accumulation or manual optimization.

    Args:
        tau: Weight of the iterate relative to the reference point, in [0, 1].
        step: Step size from ``zbar`` to ``zh``; ``None`` means the learning rate of each parameter, as in the papers. Set it if the
            inner optimizer is not SGD.

    Raises:
        ValueError: an argument out of range; a plan without these two syncs of all parameters, with corrections other than
            :class:`Ascend` and :class:`LossWeights`, or with a sparse topology; when training starts, manual optimization,
            accumulated gradients or loss scaling.

    Source: Beznosikov, Richtarik, Diskin, Ryabinin, Gasnikov, "Distributed Methods with Compressed Communication for
    Solving Variational Inequalities, with Theoretical Guarantees" (MASHA), arXiv 2110.03313, algorithms 1 and 2.
    """

    slots = frozenset({"reference", "gradients"})
    second_pass = True

    def __init__(self, tau: float = 0.9, step: float | None = None) -> None:
        self.tau = check_float("Extragradient", "tau", tau, 0.0, 1.0)
        self.step = None if step is None else check_float("Extragradient", "step", step, 0.0, open_low=True)

    def check(self, plan: PlanLike) -> None:
        """See :meth:`Correction.check`."""
        for slot in ("reference", "gradients"):
            syncs = [s for s in plan if s.what.slot == slot]
            if len(syncs) != 1 or getattr(syncs[0].what, "match", "*") != "*":
                raise RefusalError(
                    f"Extragradient: needs one sync of what={slot!r}, of all parameters; use plans.masha()"
                )
            if slot == "reference" and (syncs[0].when.in_rounds or not syncs[0].when.due(1)):
                raise RefusalError(
                    f"Sync(what='reference', when={syncs[0].when!r}): must be due at step 1, use "
                    f"Either(Until(1, Every(1)), {syncs[0].when!r})"
                )
            if syncs[0].codec.codes_values:
                raise RefusalError(
                    f"Extragradient: sends differences, codec={syncs[0].codec!r} is for values; use ErrorFeedback"
                )
        others = [c for c in plan.corrections if not isinstance(c, (Ascend, LossWeights)) and c is not self]
        if others:
            raise RefusalError(f"Extragradient: works with Ascend and LossWeights, not with {others[0]!r}")

    def check_size(self, plan: PlanLike, n: int) -> None:
        """See :meth:`Correction.check_size`."""
        for sync in plan:
            if sync.what.slot in ("reference", "gradients") and not sync.topology.is_mean(n):
                raise RefusalError(
                    f"Extragradient: all ranks need F(w), got {sync.topology!r} for {sync.label}; use topology=Complete()"
                )

    def bind(self, context: Context) -> BoundCorrection:
        """See :meth:`Correction.bind`."""
        return _BoundExtragradient(self.tau, self.step, context)


class _BoundExtragradient(BoundExcursion):
    slots = frozenset({"reference", "gradients"})
    passes = 2

    def __init__(self, tau: float, step: float | None, context: Context) -> None:
        self.tau, self.step, self.context = tau, step, context
        self.w = [lane.live.detach().to(lane.message_dtype, copy=True) for lane in context.lanes]
        self.home, self.own = zeros(context.lanes), zeros(context.lanes)
        self.mean: list[Tensor] = []  # F(w), written by the sync of the reference
        self.own_of = {
            f.name: f.of(flat) for lane, flat in zip(context.lanes, self.own, strict=True) for f in lane.fields
        }
        self.mean_of: dict[str, Tensor] = {}

    def prepare(self, slot: str, lanes: list[Lane]) -> None:
        if slot == "reference":
            self.mean = [lane.live for lane in lanes]
            self.mean_of = {f.name: f.of(lane.live) for lane in lanes for f in lane.fields}

    def on_begin(self, due: Collection[str]) -> None:
        self.passes = 2 if "reference" in due else 1
        if self.passes == 1:
            self._extrapolate()
            return
        for lane, w in zip(self.context.lanes, self.w, strict=True):
            w.copy_(lane.live)

    def perturb(self, names: Collection[str]) -> None:
        if len(names) != len(self.own_of):
            raise RefusalError("Extragradient: one optimizer must step all parameters")
        self._extrapolate()

    def _extrapolate(self) -> None:
        """Compute ``zbar``, which the step starts from, and move the parameters to ``zh``."""
        self.moved = True
        for lane, bar, w in zip(self.context.lanes, self.home, self.w, strict=True):
            bar.copy_(lane.live).lerp_(w, 1.0 - self.tau)  # exactly z where w = z
            for field, ahead, base in zip(lane.fields, lane.views(lane.live), lane.views(bar), strict=True):
                rate = self.step if self.step is not None else self.context.lr(field.name)
                ahead.copy_(base.sub(self.mean_of[field.name], alpha=rate))

    def publish(self, slot: str, lane: Lane, message: Tensor) -> None:
        for field, part in zip(lane.fields, lane.views(message), strict=True):
            own = self.own_of[field.name]
            if slot == "gradients":
                part.sub_(own)
                continue
            gradient = self.context.parameters[field.name].grad
            part.zero_() if gradient is None else part.copy_(gradient)
            own.copy_(part)

    def on_applied(self, slot: str, lane: Lane, sent: Tensor, new: Tensor, steps: int) -> None:
        if slot == "gradients":
            for field, part in zip(lane.fields, lane.views(lane.live), strict=True):
                part.add_(self.mean_of[field.name])

    def state(self) -> dict[str, Tensor]:
        return numbered(w=self.w, own=self.own, mean=self.mean)

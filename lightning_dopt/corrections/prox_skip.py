"""ProxSkip: exact local steps with synchronization at random steps, also for min-max problems."""

from __future__ import annotations

from torch import Tensor

from lightning_dopt._utils.checks import check_float
from lightning_dopt.combine.base import SyncLike
from lightning_dopt.compress import Identity
from lightning_dopt.corrections.base import BoundCorrection, Context, Correction, PlanLike
from lightning_dopt.corrections.control_variate import BoundControlVariate, index
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import Lane
from lightning_dopt.sync.apply import Blocking
from lightning_dopt.sync.schedules import Bernoulli, Every

_ADVICE = "ProxSkip: computes gradients from changes of the weights; use SGD without momentum"


class ProxSkip(Correction):
    """ProxSkip: local steps with ``g - h_i``, where the control variate ``h_i`` is updated at each sync.

    The sync is due with probability ``p`` in each step (``Bernoulli(p)``). A rank then sends ``x - lr / p h_i``, gets the mean
    ``z``, and ``h_i <- h_i + p / lr (z - x)``. The ``h_i`` of all ranks sum to zero. With full gradients all ranks converge to
    the solution for any heterogeneity of the data, also in min-max problems, see :class:`~lightning_dopt.corrections.Ascend`.
    It needs plain SGD with a constant learning rate. For ``mu``-strongly convex losses ``p = sqrt(lr mu)`` needs the fewest
    messages.

    Args:
        p: Probability of a sync after a step, the same as in the sync's ``Bernoulli``; 1 for ``Every(1)``.
        l1: Weight of an l1 penalty, at least 0; its proximal step is taken at syncs only.

    Raises:
        ValueError: ``p`` outside (0, 1] or ``l1 < 0``; a plan with unsupported syncs.

    Source: Mishchenko et al., "ProxSkip", arXiv 2202.09357, algorithm 2; for variational inequalities Zhang, Choudhury et al.,
    "Communication-Efficient Gradient Descent-Ascent Methods for Distributed Variational Inequalities", arXiv 2306.05100.
    """

    slots = frozenset({"parameters"})

    def __init__(self, p: float, l1: float = 0.0) -> None:
        self.p = check_float("ProxSkip", "p", p, 0.0, 1.0, open_low=True)
        self.l1 = check_float("ProxSkip", "l1", l1, 0.0)

    def check(self, plan: PlanLike) -> None:
        """See :meth:`Correction.check`."""
        mixing = self._sync(plan)
        if mixing is None or not _is_plain(mixing):
            raise RefusalError(
                "ProxSkip: needs one sync of the parameters with signal='value', codec=Identity(), no outer and apply=Blocking()"
            )
        coin = 1.0 if mixing.when == Every(1) else getattr(mixing.when, "p", None)
        if not isinstance(mixing.when, (Bernoulli, Every)) or coin != self.p:
            raise RefusalError(
                f"ProxSkip(p={self.p:g}): Sync(when={mixing.when!r}) must have the same probability, use when=Bernoulli({self.p:g})"
            )

    def check_size(self, plan: PlanLike, n: int) -> None:
        """See :meth:`Correction.check_size`."""
        mixing = self._sync(plan)
        if mixing is not None and (not mixing.topology.agrees or mixing.topology.partial):
            raise RefusalError(
                f"ProxSkip: Sync(topology={mixing.topology!r}) must give all ranks the mean of all, use Complete()"
            )

    def suits(self, momentum: bool, adaptive: bool) -> str | None:
        """See :meth:`Correction.suits`."""
        return _ADVICE if momentum or adaptive else None

    @staticmethod
    def _sync(plan: PlanLike) -> SyncLike | None:
        mixing = [s for s in plan if s.what.slot == "parameters"]
        return mixing[0] if len(mixing) == 1 else None

    def bind(self, context: Context) -> BoundCorrection:
        """See :meth:`Correction.bind`."""
        return _BoundProxSkip(self.p, self.l1, context)


def _is_plain(sync: SyncLike) -> bool:
    sends_exact_values = sync.signal == "value" and isinstance(sync.codec, Identity)
    return sends_exact_values and sync.outer is None and sync.apply == Blocking()


class _BoundProxSkip(BoundControlVariate):
    slots = frozenset({"parameters"})
    temporaries = 1
    restarts = True

    def __init__(self, p: float, l1: float, context: Context) -> None:
        super().__init__(context)
        self.p, self.l1 = p, l1

    def publish(self, slot: str, lane: Lane, message: Tensor) -> None:
        h = self.h[index(self.context.lanes, lane)]
        for field, part, shift in zip(lane.fields, lane.views(message), lane.views(h), strict=True):
            part.sub_(shift, alpha=self.context.lr(field.name) / self.p)

    def on_applied(self, slot: str, lane: Lane, sent: Tensor, new: Tensor, steps: int) -> None:
        if self.l1:
            for field, part in zip(lane.fields, lane.views(lane.live), strict=True):
                kept = (part.abs() - self.l1 * self.context.lr(field.name) / self.p).clamp_(min=0.0)
                part.sign_().mul_(kept)
        self.learn(lane, lane.live - sent, self.p, 1)

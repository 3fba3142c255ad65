"""Reset of the inner optimizer after each round, for stateless clients."""

from __future__ import annotations

from torch import Tensor

from lightning_dopt.corrections.base import BoundCorrection, Context, Correction, PlanLike
from lightning_dopt.corrections.rounds import MOMENTS, optimizer_state
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import Lane


class Restart(Correction):
    """Resets the inner optimizer's moments and step counts to zero after each sync, as for stateless clients.

    Learning rate schedules continue. With plain SGD it has no effect.

    Raises:
        ValueError: a plan without a sync of the parameters.

    Source: McMahan et al., arXiv 1602.05629 (FedAvg). Clients there start from the server's model only.
    """

    slots = frozenset({"parameters"})

    def check(self, plan: PlanLike) -> None:
        """See :meth:`Correction.check`."""
        if not any(s.what.slot == "parameters" for s in plan):
            raise RefusalError("Restart: needs a sync of the parameters")

    def bind(self, context: Context) -> BoundCorrection:
        """See :meth:`Correction.bind`."""
        return _BoundRestart(context)


class _BoundRestart(BoundCorrection):
    slots = frozenset({"parameters"})

    def __init__(self, context: Context) -> None:
        self.context = context

    def on_applied(self, slot: str, lane: Lane, sent: Tensor, new: Tensor, steps: int) -> None:
        for field in lane.fields:
            for key in MOMENTS:
                kept = optimizer_state(self.context, field.name, key)
                if kept is not None:
                    kept.zero_()

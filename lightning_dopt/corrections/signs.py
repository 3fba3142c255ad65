"""Steps by signs: the last part of DeMo."""

from __future__ import annotations

from torch import Tensor

from lightning_dopt.corrections.base import BoundCorrection, Context, Correction
from lightning_dopt.flat.slots import Lane


class SignStep(Correction):
    """Takes the step ``x <- (1 - lr weight_decay) x - lr sign(q)``, where ``q`` is what the sync of gradients returns.

    Elements with ``q = 0`` do not move.

    Raises:
        ValueError: a plan without a sync of gradients, or with an outer optimizer.
    """

    slots = frozenset({"gradients"})
    directs = True
    needs_gradients = False
    sharded = True

    def bind(self, context: Context) -> BoundCorrection:
        """See :meth:`Correction.bind`."""
        return _BoundSigns(context)


class _BoundSigns(BoundCorrection):
    slots = frozenset({"gradients"})
    reads_sent = False

    def __init__(self, context: Context) -> None:
        self.directions = frozenset(context.parameters)

    def on_applied(self, slot: str, lane: Lane, sent: Tensor, new: Tensor, steps: int) -> None:
        lane.live.sign_()

"""Common parts of corrections for federated rounds, which use the change of a round and its contributors."""

from __future__ import annotations

import torch
from torch import Tensor

from lightning_dopt.combine.base import SyncLike
from lightning_dopt.corrections.base import BoundCorrection, Context, PlanLike
from lightning_dopt.corrections.control_variate import index
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import Lane
from lightning_dopt.sync.apply import Blocking

MOMENTS = ("momentum_buffer", "exp_avg", "exp_avg_sq", "exp_inf", "square_avg", "grad_avg", "acc_delta", "sum", "step")
"""Optimizer states in ``torch.optim`` that depend on earlier gradients; ``step`` is the counter of the bias correction."""


def single_delta_sync(owner: str, plan: PlanLike) -> SyncLike:
    """Return the plan's only sync of the parameters, which must send changes since a common anchor, without delay.

    Raises:
        ValueError: there is not exactly one, or it sends values or is delayed.
    """
    mixing = [s for s in plan if s.what.slot == "parameters"]
    if len(mixing) != 1 or mixing[0].signal != "delta" or mixing[0].apply != Blocking() or mixing[0].when.at_end:
        raise RefusalError(
            f"{owner}: needs one sync of the parameters with signal='delta', a topology such as Complete() or Sample(...) "
            "and apply=Blocking()"
        )
    return mixing[0]


class RoundCorrection(BoundCorrection):
    """Sums up the learning rates of a round for each parameter, and keeps whether this rank contributes to it.

    Args:
        context: The replica.
    """

    slots = frozenset({"parameters"})

    def __init__(self, context: Context) -> None:
        self.context = context
        self.contributes, self.share = True, 1.0
        self._names = [f.name for lane in context.lanes for f in lane.fields]
        self.rates = torch.zeros(len(self._names), dtype=torch.float64)
        """Sum of the learning rates in the current round, for each parameter."""

    def on_stepped(self) -> None:
        """See :class:`BoundCorrection`."""
        self.rates += torch.tensor([self.context.lr(name) for name in self._names], dtype=torch.float64)

    def on_round(self, slot: str, lane: Lane, contributes: bool, share: float) -> None:
        """See :class:`BoundCorrection`."""
        self.contributes, self.share = contributes, share

    def span(self, lane: Lane) -> list[float]:
        """Return the summed learning rates of the lane's parameters."""
        return self._rates_of(lane).tolist()

    def _rates_of(self, lane: Lane) -> Tensor:
        k = index(self.context.lanes, lane)
        start = sum(len(other.fields) for other in self.context.lanes[:k])
        return self.rates[start : start + len(lane.fields)]

    def per_rate(self, lane: Lane, change: Tensor) -> Tensor:
        """Divide ``change`` in place by the summed learning rates, which gives the mean gradient; zero where they are zero."""
        for part, rate in zip(lane.views(change), self.span(lane), strict=True):
            part.mul_(1.0 / rate if rate > 0 else 0.0)
        return change

    def end_round(self, lane: Lane) -> None:
        """Reset the summed learning rates of the lane."""
        self._rates_of(lane).zero_()

    def check_no_moments(self, message: str) -> None:
        """Check that the inner optimizer has no moments; with them a change of the weights is not a mean gradient.

        Raises:
            ValueError: the optimizer has moments.
        """
        check_no_moments(self.context, self._names[0], message)


def check_no_moments(context: Context, name: str, message: str) -> None:
    """Check that the inner optimizer has no moments of the parameter ``name``.

    Raises:
        ValueError: the optimizer has moments.
    """
    for key in MOMENTS[:-1]:
        if optimizer_state(context, name, key) is not None:
            raise RefusalError(f"{message}: the inner optimizer keeps {key!r}")


def optimizer_state(context: Context, name: str, key: str) -> Tensor | None:
    """Return the inner optimizer's state ``key`` of the parameter ``name``, or ``None`` if there is none."""
    try:
        found: object = context.state(name, key)
    except (KeyError, ValueError, RuntimeError):  # depends on the engine
        return None
    return found if isinstance(found, Tensor) else None

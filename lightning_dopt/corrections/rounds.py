"""Common parts of corrections for federated rounds, which use the change of a round and its contributors."""

from __future__ import annotations

from torch import Tensor

from lightning_dopt.combine.base import SyncLike
from lightning_dopt.corrections.base import BoundCorrection, Context, PlanLike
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


class BoundParticipant(BoundCorrection):
    """Keeps whether this rank contributes to the current round, and the share of the ranks that do."""

    contributes = True
    share = 1.0

    def on_round(self, slot: str, lane: Lane, contributes: bool, share: float) -> None:
        """See :class:`BoundCorrection`."""
        self.contributes, self.share = contributes, share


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

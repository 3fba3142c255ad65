"""FedCE: federated averaging with clients weighted by their estimated contribution."""

from __future__ import annotations

from lightning_dopt._utils.checks import check_choice, check_flag, check_float, check_int
from lightning_dopt.combine import Contribution
from lightning_dopt.combine.contribution import Errors
from lightning_dopt.corrections import Restart
from lightning_dopt.outer import Outer
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.sync.schedules import Every


@method_options
def fedce(
    sync_every: int = 20,
    floor: float = 1e-3,
    outer: Outer | None = None,
    restart: bool = True,
    errors: Errors = "none",
) -> Plan:
    """FedCE: federated averaging that gives more weight to clients with changes that differ from the others.

    Use it for fairness between clients with different data. See :class:`~lightning_dopt.combine.Contribution` for the weights. With
    ``errors``, a client also gets more weight if a model trained without it has a large error on its data. This needs the callback
    ``ClientErrors``.

    All ranks take part in every round, and each gets the changes of all others: ``n - 1`` messages per rank.

    Args:
        sync_every: Optimizer steps per round.
        floor: Smallest weight of a client, in [0, 1).
        outer: Outer optimizer; ``None`` uses the weighted mean.
        restart: Reset the state of the inner optimizer at the start of each round.
        errors: How the errors change the weights: ``"plus"`` adds them, ``"times"`` multiplies by them (both from the authors'
            code), ``"none"`` ignores them.

    Raises:
        ValueError: an option out of range.

    Source: Jiang et al., "Fair Federated Medical Image Segmentation via Client Contribution Estimation", arXiv 2303.16520.
    """
    check_int("fedce", "sync_every", sync_every, 1)
    check_float("fedce", "floor", floor, 0.0, 1.0, open_high=True)
    check_flag("fedce", "restart", restart)
    check_choice("fedce", "errors", errors, ("none", "plus", "times"))
    sync = Sync(Every(sync_every), signal="delta", combine=Contribution(floor, errors), outer=outer)
    return Plan([sync], [Restart()] if restart else [])

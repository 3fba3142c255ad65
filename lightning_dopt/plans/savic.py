"""SAVIC: local SGD with an adaptive diagonal scaling that changes only when ranks synchronize."""

from __future__ import annotations

from typing import Literal

from lightning_dopt._utils.checks import check_choice, check_int
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.sync.schedules import Every


@method_options
def savic(sync_every: int = 8, scope: Literal["global", "local"] = "global") -> Plan:
    """SAVIC: local SGD with a diagonal scaling (as in Adam or RMSprop) that is fixed within each round.

    Use it instead of :func:`desloc` if all ranks should scale their local steps equally. It averages the parameters, and the
    statistic that defines the scaling of the next round. The inner optimizer must be
    :class:`~lightning_dopt.optim.FrozenScaling` with ``every=sync_every``.

    Args:
        sync_every: Optimizer steps per round.
        scope: ``"global"`` averages the statistic, which doubles the bytes; with ``"local"`` each rank has its own scaling.

    Raises:
        ValueError: an option out of range.

    Source: Chezhegov et al., "Local Methods with Adaptivity via Scaling", arXiv 2406.00846.
    """
    check_int("savic", "sync_every", sync_every, 1)
    check_choice("savic", "scope", scope, ("global", "local"))
    shared = [Sync(Every(sync_every), "optimizer.statistic")] if scope == "global" else []
    return Plan([Sync(Every(sync_every)), *shared])

"""CO2: local SGD that overlaps each all-reduce with the whole next round."""

from __future__ import annotations

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt.outer import LateMomentum
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.sync.apply import OneRound
from lightning_dopt.sync.schedules import Every


@method_options
def co2(
    sync_every: int = 48,
    outer_lr: float = 1.0,
    outer_momentum: float = 0.0,
    clip: float | None = 1.0,
    penalty: float = 1.0,
    gap_aware: bool = False,
) -> Plan:
    """CO2: local steps with a mean that is one round late, and an outer step that corrects for the delay.

    Use it on slow networks: communication is fully hidden if it takes no longer than a round. All ranks start each round from
    the same weights.

    At the end of round ``k``, with the common starting points ``X`` and the mean final weights of the previous round,
    ``m <- clamp(mu m + (X_{k-1} - mean end_{k-1}) / L, -clip, clip)`` and ``X_{k+1} = X_k - outer_lr m``. The first round
    changes nothing. If every round converges, delayed heavy ball is only stable for ``outer_lr < 1 - momentum``; ``penalty``
    and ``clip`` are meant to keep larger values stable.

    Args:
        sync_every: Optimizer steps per round (tau); the authors use 20 and 48.
        outer_lr: Outer learning rate.
        outer_momentum: Outer momentum in [0, 1). The authors use 0 up to 16 ranks, 0.2 up to 32, 0.5 up to 64, then 0.6.
        clip: Largest magnitude of each element of the momentum; ``None`` does not clip, 0 freezes the starting points.
        penalty: Constant staleness gap penalty, at least 1.
        gap_aware: Damp elements more if their starting point has just moved far. The formula is ours, as the paper's could not be
            checked.

    Raises:
        ValueError: an option out of range.

    Source: Sun et al., "CO2: Efficient Distributed Training with Full Communication-Computation Overlap", arXiv 2401.16265.
    Unlike in the released code, ``clip`` takes effect, and the mean is computed on a copy.
    """
    check_int("co2", "sync_every", sync_every, 1)
    check_float("co2", "outer_lr", outer_lr, 0.0, open_low=True)
    check_float("co2", "outer_momentum", outer_momentum, 0.0, 1.0, open_high=True)
    check_float("co2", "penalty", penalty, 1.0)
    if clip is not None:
        check_float("co2", "clip", clip, 0.0)
    outer = LateMomentum(outer_lr, outer_momentum, clip, penalty, gap_aware)
    return Plan([Sync(Every(sync_every), outer=outer, apply=OneRound())])

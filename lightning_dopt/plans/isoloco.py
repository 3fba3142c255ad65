"""IsoLoCo: DiLoCo with an outer step of equal singular values."""

from __future__ import annotations

from lightning_dopt._utils.checks import check_int
from lightning_dopt._utils.hints import OrName
from lightning_dopt.compress import Identity
from lightning_dopt.compress.base import Codec
from lightning_dopt.outer import Isotropic
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.sync.schedules import Every


@method_options
def isoloco(
    sync_every: int = 30,
    outer_lr: float = 1.8,
    outer_momentum: float = 0.8,
    codec: OrName[Codec] | None = None,
) -> Plan:
    """IsoLoCo: DiLoCo that replaces the singular values of each matrix of the mean change by their mean.

    Use it instead of :func:`diloco` with many ranks, if a singular value decomposition of each matrix per round is affordable.

    The mean over many ranks is dominated by the few directions that they have in common. The outer optimizer moves the anchor
    equally far along all singular vectors of the mean, see :class:`~lightning_dopt.outer.Isotropic`.

    Args:
        sync_every: Optimizer steps per round (H).
        outer_lr: Outer learning rate. It may be larger than in :func:`diloco`, because equal singular values make
            a step shorter.
        outer_momentum: Outer momentum in [0, 1), Nesterov unless 0.
        codec: Compresses the messages; ``None`` sends floats uncompressed.

    Raises:
        ValueError: an option out of range.

    Source: Horoi et al., "Can Model Merging Improve Aggregation in DiLoCo?", arXiv 2607.03011; defaults of the authors'
    configurations for 8 ranks.
    """
    check_int("isoloco", "sync_every", sync_every, 1)
    outer = Isotropic(outer_lr, outer_momentum)
    return Plan([Sync(Every(sync_every), signal="delta", codec=codec or Identity(), outer=outer)])

"""L-GreCo: data parallel training with compressed gradients and a separate compression ratio for each layer."""

from lightning_dopt._utils.hints import OrName
from lightning_dopt.compress import LowRank
from lightning_dopt.compress.base import Compressor
from lightning_dopt.compress.budget import LGreCo
from lightning_dopt.compress.memory import ErrorFeedback
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options


@method_options
def l_greco(codec: OrName[Compressor] | None = None, every: int = 1000, alpha: float = 1.0) -> Plan:
    """L-GreCo: :func:`compressed_ddp` with a compression ratio per layer, chosen to send the fewest bytes for a given error.

    Use it if one ratio for all layers is either too coarse or too expensive.

    Args:
        codec: Compressor with uniform settings, which defines the allowed error. ``None`` means ``LowRank(4)`` (PowerSGD), as
            in the paper. ``TopK(...)``, ``QSGD(...)`` and all others that :class:`~lightning_dopt.compress.LGreCo` supports
            work as well.
        every: Steps between updates of the ratios; the paper updates them once per epoch.
        alpha: Allowed error, relative to that of ``codec`` with uniform settings.

    Source: Alimohammadi et al., "L-GreCo: Layerwise-Adaptive Gradient Compression for Efficient and Accurate Deep
    Learning", arXiv 2210.17357.
    """
    assert not isinstance(codec, str)
    adaptive = LGreCo(codec if codec is not None else LowRank(4), every=every, alpha=alpha)
    return Plan([Sync(what="gradients", codec=ErrorFeedback(adaptive))])

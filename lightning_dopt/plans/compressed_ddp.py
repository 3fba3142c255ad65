"""Data parallel training (DDP) with compressed gradients."""

from lightning_dopt._utils.hints import OrName
from lightning_dopt.compress import Int8
from lightning_dopt.compress.base import Codec, Compressor
from lightning_dopt.compress.memory import ErrorFeedback
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options


@method_options
def compressed_ddp(codec: OrName[Codec] | None = None) -> Plan:
    """Average compressed gradients in every step, as DDP does with full gradients; replicas stay equal.

    Use it where DDP works but the network limits the speed.

    Args:
        codec: Compresses the gradients; ``None`` means ``Int8()``. A bare lossy compressor is wrapped in ``ErrorFeedback``; pass
            another memory to replace it. ``LowRank(r)`` gives PowerSGD.

    Source: Karimireddy et al., "Error Feedback Fixes SignSGD", arXiv 1901.09847; Vogels et al., "PowerSGD",
    arXiv 1905.13727.
    """
    codec = codec or Int8()
    if isinstance(codec, Compressor) and not codec.exact:
        codec = ErrorFeedback(codec)
    return Plan([Sync(what="gradients", codec=codec)])

"""Data parallel training (DDP) with compressed gradients."""

from lightning_dopt._utils.hints import OrName
from lightning_dopt.compress import Adaptive, Int8
from lightning_dopt.compress.base import Codec, Compressor
from lightning_dopt.compress.memory import ErrorFeedback
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options


@method_options
def compressed_ddp(codec: OrName[Codec] | None = None, *, outer_step: bool = False) -> Plan:
    """Average compressed gradients in every step, as DDP does with full gradients; replicas stay equal.

    Use it where DDP works but the network limits the speed.

    Args:
        codec: Compresses the gradients; ``None`` means ``Int8()``. A bare lossy compressor is wrapped in ``ErrorFeedback``; pass
            another memory to replace it. ``LowRank(r)`` gives PowerSGD.
        outer_step: Whether the outer step of ``slow_link`` follows every fourth step of the optimizer. It uses no link.

    Source: Karimireddy et al., "Error Feedback Fixes SignSGD", arXiv 1901.09847; Vogels et al., "PowerSGD",
    arXiv 1905.13727.
    """
    codec = codec or Int8()
    if isinstance(codec, Compressor) and not codec.exact:
        codec = ErrorFeedback(codec)
    return Plan([Sync(what="gradients", codec=codec)], outer_step=outer_step)


@method_options
def adaptive_ddp(*, outer_step: bool = False) -> Plan:
    """DDP with gradients that are compressed as much as the measured link demands; replicas stay equal.

    It is ``compressed_ddp("adaptive")``, and moves among eight bits, four bits, and low-rank factors in four bits.

    Args:
        outer_step: Whether the outer step of ``slow_link`` follows every fourth step of the optimizer. It uses no link.

    Source: Vogels et al., "PowerSGD", arXiv 1905.13727, with sums in four bits.
    """
    return compressed_ddp(Adaptive(), outer_step=outer_step)

"""Sparse gradients with momentum correction: Deep Gradient Compression and global momentum fusion."""

from __future__ import annotations

from collections.abc import Sequence

from lightning_dopt._utils.checks import check_int
from lightning_dopt._utils.hints import OrName
from lightning_dopt.compress import DGC, GMF, Compressor, Phases, TopK
from lightning_dopt.corrections import ClipLocal
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.plans._small_tensors import for_large_tensors


@method_options
def dgc(
    ratio: float = 0.001,
    momentum: float = 0.9,
    nesterov: bool = False,
    masking: bool = True,
    clip: float | None = None,
    warmup: Sequence[float] = (0.25, 0.0625, 0.015625, 0.004),
    warmup_steps: int = 100,
    dense_below: int | None = 0,
) -> Plan:
    """Deep Gradient Compression (DGC): send the 0.1 % largest elements of the accumulated momentum.

    Use it for data parallel training with very strong compression. The inner optimizer must be SGD without momentum, as the plan
    adds the momentum; weight decay belongs in the optimizer. With ``ratio=1`` and no masking or warm-up this is SGD with momentum.

    Args:
        ratio: Fraction of the elements that is sent after the warm-up, in (0, 1].
        momentum: Momentum in [0, 1), applied on each rank before compression.
        nesterov: Use Nesterov momentum.
        masking: Reset the momentum of elements that were sent (momentum factor masking).
        clip: Largest L2 norm of the summed gradients; each rank clips its own to ``clip / sqrt(n)``. ``None`` does not clip.
        warmup: Fractions that are sent during the warm-up; values not above ``ratio`` are skipped. Empty for no warm-up.
        warmup_steps: Steps for each of these fractions; one epoch in the paper.
        dense_below: Tensors with fewer elements, and all vectors, are sent uncompressed, with plain momentum; ``None`` compresses
            everything. The authors' code does not compress vectors.

    Raises:
        ValueError: an option out of range.

    Source: Lin, Han, Mao, Wang, Dally, "Deep Gradient Compression", arXiv 1712.01887.
    """
    memory = DGC(warmup_codec(ratio, warmup, warmup_steps, dense_below), momentum, nesterov, masking)
    return Plan([Sync(what="gradients", codec=memory)], [] if clip is None else [ClipLocal(clip, spread=True)])


def warmup_codec(ratio: float, warmup: Sequence[float], steps: int, dense_below: int | None = None) -> Compressor:
    """Return ``TopK(ratio)``, preceded by ``steps`` rounds with each of the larger fractions in ``warmup``."""
    check_int("dgc", "warmup_steps", steps, 1)
    codecs = [for_large_tensors(TopK(share), dense_below) for share in [*(s for s in warmup if s > ratio), ratio]]
    return Phases(codecs, [steps] * (len(codecs) - 1)) if len(codecs) > 1 else codecs[0]


@method_options
def gmf(
    ratio: float = 0.1,
    momentum: float = 0.9,
    fusion: float | Sequence[float] = 0.3,
    global_momentum: float = 0.9,
    codec: OrName[Compressor] | None = None,
    fusion_steps: int = 100,
    dense_below: int | None = None,
) -> Plan:
    """Global momentum fusion (GMF): :func:`dgc` that selects elements by local and global momentum.

    Use it instead of :func:`dgc` on heterogeneous data: ranks select more of the same elements.

    Args:
        ratio: Fraction of the elements that is sent, in (0, 1].
        momentum: Momentum in [0, 1), applied on each rank before compression; the inner optimizer should have none.
        fusion: Weight of the global momentum in the selection, from 0 (DGC) to below 1. A list is used one value after another,
            and the last one until the end. The authors' code raises it from 0 to 0.6 in ten equal steps over the training.
        global_momentum: Decay of the global momentum.
        codec: Compressor that selects the elements, instead of ``TopK(ratio)``.
        fusion_steps: Steps for each value in a list of ``fusion``.
        dense_below: Tensors with fewer elements, and all vectors, are sent uncompressed; ``None`` compresses everything.

    Raises:
        ValueError: an option out of range, or a codec that does not select elements.

    Source: Kuo, Kuo, Lin, "Improving Federated Learning Communication Efficiency with Global Momentum Fusion", arXiv
    2211.09320; here applied to gradients.
    """
    assert not isinstance(codec, str)
    check_int("gmf", "fusion_steps", fusion_steps, 1)
    codec = for_large_tensors(codec or TopK(ratio), dense_below)
    if isinstance(fusion, Sequence):
        codec = Phases([codec] * len(fusion), [fusion_steps] * (len(fusion) - 1))
    return Plan([Sync(what="gradients", codec=GMF(codec, momentum, fusion, global_momentum))])

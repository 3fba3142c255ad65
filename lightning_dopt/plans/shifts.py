"""Compressed differences between gradients and a running estimate: EF21, EControl, DIANA."""

from __future__ import annotations

from lightning_dopt._utils.hints import OrName
from lightning_dopt.compress import DIANA, EF21, QSGD, Compressor, EControl, TopK
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.plans._small_tensors import for_large_tensors
from lightning_dopt.topology import Complete, Sample

_SHAPE = (1024, 1024)


@method_options
def ef21(
    codec: OrName[Compressor] | None = None,
    dense_below: int | None = None,
    momentum: float = 0.0,
    fraction: float = 1.0,
) -> Plan:
    """EF21: data parallel training that sends compressed changes of the gradients.

    Use it on heterogeneous data with biased compressors such as ``TopK``: with full gradients it is exact at a constant learning
    rate. For noisy mini-batches set ``momentum`` (EF21-SGDM), or see :func:`econtrol`.

    The variant EF21-W weights ranks by their smoothness constants. It takes the same steps as this plan for compressors with
    ``C(a x) = a C(x)``, such as all that scale by block or select by magnitude: the gradient is scaled by ``1 / (n w_i)`` before
    compression and by ``w_i`` after it. So its better bound, with the mean of the smoothness constants, holds here.

    Args:
        codec: A contractive compressor; ``None`` means ``TopK(0.01)``.
        dense_below: Tensors with fewer elements, and all vectors, are sent uncompressed; ``None`` compresses everything.
        momentum: Share of the old value in the moving average of each rank's gradients, in [0, 1); with 0.9 and plain SGD it is
            EF21-SGDM.
        fraction: Fraction of the ranks that send in each step, in (0, 1]; below 1 it is EF21-PP.

    Raises:
        ValueError: an option out of range.

    Source: Richtarik, Sokolov, Fatkhullin, "EF21", arXiv 2106.05203; Richtarik, Gasanov, Burlachenko, "Error Feedback Reloaded"
    (EF21-W), arXiv 2402.10774; Fatkhullin, Tyurin, Richtarik (EF21-SGDM), arXiv 2305.15155; Fatkhullin et al. (EF21-PP), arXiv
    2110.03294.
    """
    assert not isinstance(codec, str)
    memory = EF21(for_large_tensors(codec or TopK(0.01), dense_below), momentum)
    topology = Complete() if fraction == 1.0 else Sample(fraction)
    return Plan([Sync(what="gradients", codec=memory, topology=topology)])


@method_options
def econtrol(codec: OrName[Compressor] | None = None, eta: float | None = None, dense_below: int | None = None) -> Plan:
    """EControl: EF21 with controlled error feedback, which averages out the noise of mini-batches.

    Use it instead of :func:`ef21` with stochastic gradients.

    Args:
        codec: A contractive compressor; ``None`` means ``TopK(0.01)``.
        eta: Gain of the error feedback, at most the contraction factor ``delta`` of the compressor; ``None`` means ``delta / 3``.
        dense_below: Tensors with fewer elements, and all vectors, are sent uncompressed; ``None`` compresses everything.

    Raises:
        ValueError: an option out of range.

    Source: Gao, Islamov, Stich, "EControl", arXiv 2311.05645.
    """
    assert not isinstance(codec, str)
    codec = codec or TopK(0.01)
    gain = (
        eta if eta is not None else (codec.contraction(_SHAPE) or 1.0 / (1.0 + (codec.variance(_SHAPE) or 0.0))) / 3.0
    )
    return Plan([Sync(what="gradients", codec=EControl(for_large_tensors(codec, dense_below), gain))])


@method_options
def diana(codec: OrName[Compressor] | None = None, alpha: float | None = None, dense_below: int | None = None) -> Plan:
    """DIANA: data parallel training that sends unbiased compressed differences to a learned shift.

    Use it on heterogeneous data with unbiased compressors such as ``QSGD``: the compression noise vanishes as the shift
    approaches the gradient.

    Args:
        codec: An unbiased compressor; ``None`` means ``QSGD()``.
        alpha: Step size of the shift, in (0, 1]; ``None`` means ``1 / (1 + omega)`` for the compressor's variance ``omega``.
        dense_below: Tensors with fewer elements, and all vectors, are sent uncompressed; ``None`` compresses everything.

    Raises:
        ValueError: a biased codec, or an option out of range.

    Source: Mishchenko, Gorbunov, Takac, Richtarik, "Distributed Learning with Compressed Gradient Differences", arXiv
    1901.09269.
    """
    assert not isinstance(codec, str)
    return Plan([Sync(what="gradients", codec=DIANA(for_large_tensors(codec or QSGD(), dense_below), alpha))])

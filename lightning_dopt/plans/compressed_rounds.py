"""Federated rounds with compressed changes: FedZip, sketching, SCAFFOLD, SCALLION and SCAFCOM."""

from __future__ import annotations

from typing import Literal

from lightning_dopt._utils.checks import check_choice, check_flag
from lightning_dopt._utils.hints import OrName
from lightning_dopt.compress import Compressor, CountSketch, ErrorFeedback, FedZip, RandK, TopK
from lightning_dopt.corrections import ClipLocal, ControlVariate, Correction, NoisyGradients, Scaffold
from lightning_dopt.errors import RefusalError
from lightning_dopt.outer import SGD
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.plans.federated import client_topology
from lightning_dopt.sync.schedules import Every
from lightning_dopt.topology.node_weights import Counts

_SHAPE = (1 << 20,)


@method_options
def fedzip(sync_every: int = 8, ratio: float = 0.01, clusters: int = 3, feedback: bool = True) -> Plan:
    """FedZip: local steps, then the largest changes of each tensor, quantized to a few values.

    Use it for very small uploads: by default 1 % of the elements with 3 distinct values per tensor.

    Args:
        sync_every: Optimizer steps per round.
        ratio: Fraction of the elements of each tensor that is sent, in (0, 1].
        clusters: Number of distinct values per tensor.
        feedback: Add changes that were not sent to the next round (error feedback). The paper drops them; ``False`` does so, too,
            with a warning.

    Raises:
        ValueError: an option out of range.

    Source: Malekijoo et al., "FEDZIP", arXiv 2102.01593; here with error feedback, and a fixed-length code for the positions.
    """
    check_flag("fedzip", "feedback", feedback)
    codec = FedZip(ratio, clusters)
    if feedback:
        return Plan([Sync(when=Every(sync_every), signal="delta", codec=ErrorFeedback(codec))])
    # Without a named transport, the plan would add error feedback.
    return Plan([Sync(when=Every(sync_every), signal="delta", codec=codec, transport="all_gather")])


@method_options
def sketched(
    codec: OrName[Compressor] | None = None,
    sync_every: int = 8,
    outer_lr: float | None = None,
    clip: float | None = None,
    sigma: float = 0.0,
    seed: int = 0,
) -> Plan:
    """Sketched local SGD: local steps, then an all-reduce of random projections (sketches) of the changes.

    Use it where an all-reduce of compressed messages is needed: sketches are linear, so they can be summed in transit.

    *Privacy.* A sketch does not hide the data: anyone with the shared seed can recover much of the sketched vector. With
    ``clip`` and ``sigma``, each local gradient is clipped as a whole and gets Gaussian noise before it is used. This does not
    give a run any guarantee of differential privacy: gradients are not clipped per example, no accountant adds up the privacy
    loss over steps, and anyone who knows ``seed`` can reproduce the noise.

    Args:
        codec: A linear unbiased compressor; ``None`` means ``CountSketch(0.1)``.
        sync_every: Optimizer steps per round.
        outer_lr: Outer learning rate; ``None`` means ``1 / (1 + omega)``, which allows for the variance ``omega`` of the sketch.
        clip: Largest L2 norm of a local gradient; ``None`` does not clip.
        sigma: Standard deviation of the noise in each element of a local gradient.
        seed: Seed of that noise.

    Raises:
        ValueError: an option out of range, or a codec that is not linear and unbiased.

    Source: Song et al., "Sketching for First Order Method: Efficient Algorithm for Low-Bandwidth Channel and Vulnerability",
    arXiv 2210.08371.
    """
    assert not isinstance(codec, str)
    codec = codec or CountSketch(0.1)
    omega = codec.variance(_SHAPE)
    if not codec.linear or omega is None:
        raise RefusalError(
            f"sketched(codec={codec!r}): must be linear and unbiased, such as CountSketch(0.1) or RandK(0.1)"
        )
    outer = SGD(outer_lr if outer_lr is not None else 1.0 / (1.0 + omega))
    corrections: list[Correction] = [] if clip is None else [ClipLocal(clip)]
    corrections += [NoisyGradients(sigma, seed)] if sigma else []
    return Plan([Sync(when=Every(sync_every), codec=codec, outer=outer)], corrections)


@method_options
def scaffold(
    sync_every: int = 8,
    outer_lr: float = 1.0,
    option: Literal["I", "II", "mean"] = "II",
    fraction: float = 1.0,
    counts: Counts = None,
    seed: int = 0,
) -> Plan:
    """SCAFFOLD: federated averaging with control variates, exact on heterogeneous data.

    Use it when clients have different data and take many local steps. Option ``"II"`` derives the control variates from the
    change of the weights and sends one message per round. The other options send a second message, see
    :class:`~lightning_dopt.corrections.ControlVariate`.

    Args:
        sync_every: Optimizer steps per round.
        outer_lr: Outer learning rate.
        option: How control variates are computed: from the change of the weights in a round (``"II"``, plain SGD only), from
            the first gradient of a round (``"I"``), or from the mean of its gradients (``"mean"``, any inner optimizer).
        fraction: Fraction of the ranks that take part in a round, in (0, 1].
        counts: Samples of each rank, its weight in the mean; ``"data"`` counts them, and ``None`` weights all ranks equally.
        seed: Seed of the random choice of ranks.

    Raises:
        ValueError: an option out of range.

    Source: Karimireddy et al., "SCAFFOLD", arXiv 1910.06378.
    """
    check_choice("scaffold", "option", option, ("I", "II", "mean"))
    topology = client_topology("scaffold", fraction, counts, seed)
    move = Sync(when=Every(sync_every), signal="delta", topology=topology, outer=SGD(outer_lr))
    if option == "II":
        return Plan([move], [Scaffold()])
    return Plan([move, Sync(when=Every(sync_every), what="tracker", topology=topology)], [ControlVariate(option)])


@method_options
def scallion(
    codec: OrName[Compressor] | None = None,
    sync_every: int = 8,
    alpha: float | None = None,
    outer_lr: float | None = None,
    fraction: float = 1.0,
    counts: Counts = None,
    seed: int = 0,
) -> Plan:
    """SCALLION: SCAFFOLD with one message per round, compressed by an unbiased compressor.

    Use it instead of :func:`scaffold` when bandwidth is limited; for biased compressors such as ``TopK`` see :func:`scafcom`.

    Args:
        codec: An unbiased compressor; ``None`` means ``RandK(0.1)``.
        sync_every: Optimizer steps per round.
        alpha: Step size of the control variates, in (0, 1]; ``None`` means ``1 / (1 + omega)`` for the compressor's variance
            ``omega``.
        outer_lr: Outer learning rate; ``None`` means ``alpha``. The estimated change lags behind more for smaller ``alpha``. With
            ``outer_lr=1`` a quadratic problem diverged when curvature times summed learning rate of a round was about 1.
        fraction: Fraction of the ranks that take part in a round, in (0, 1].
        counts: Samples of each rank, its weight in the mean; ``"data"`` counts them, and ``None`` weights all ranks equally.
        seed: Seed of the random choice of ranks.

    Raises:
        ValueError: an option out of range, or a biased codec.

    Source: Huang, Li, Li, "Stochastic Controlled Averaging for Federated Learning with Communication Compression", arXiv
    2308.08165.
    """
    assert not isinstance(codec, str)
    codec = codec or RandK(0.1)
    omega = codec.variance(_SHAPE)
    if omega is None:
        raise RefusalError(
            f"scallion(codec={codec!r}): must be unbiased, such as RandK(0.1); for biased ones use scafcom"
        )
    topology = client_topology("scallion", fraction, counts, seed)
    share = alpha if alpha is not None else 1.0 / (1.0 + omega)
    move = Sync(when=Every(sync_every), signal="delta", codec=codec, topology=topology, outer=SGD(outer_lr or share))
    return Plan([move], [Scaffold(share)])


@method_options
def scafcom(
    codec: OrName[Compressor] | None = None,
    sync_every: int = 8,
    beta: float = 0.5,
    outer_lr: float = 1.0,
    fraction: float = 1.0,
    counts: Counts = None,
    seed: int = 0,
) -> Plan:
    """SCAFCOM: SCAFFOLD with one message per round, compressed by a biased compressor, and with momentum.

    Use it instead of :func:`scallion` for contractive compressors such as ``TopK``, or when small batches are noisy.

    Args:
        codec: A contractive compressor; ``None`` means ``TopK(0.1)``.
        sync_every: Optimizer steps per round.
        beta: Weight of the new gradient in its running mean, in (0, 1]; smaller for noisier batches.
        outer_lr: Outer learning rate.
        fraction: Fraction of the ranks that take part in a round, in (0, 1].
        counts: Samples of each rank, its weight in the mean; ``"data"`` counts them, and ``None`` weights all ranks equally.
        seed: Seed of the random choice of ranks.

    Raises:
        ValueError: an option out of range.

    Source: Huang, Li, Li, "Stochastic Controlled Averaging for Federated Learning with Communication Compression", arXiv
    2308.08165.
    """
    codec = codec or TopK(0.1)
    topology = client_topology("scafcom", fraction, counts, seed)
    move = Sync(when=Every(sync_every), signal="delta", codec=codec, topology=topology, outer=SGD(outer_lr))
    return Plan([move], [Scaffold(1.0, beta)])

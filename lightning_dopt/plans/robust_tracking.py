"""Robust gradient tracking: exact gossip with noisy or quantized messages (after VRA-DGT and VRA-DSGT)."""

from __future__ import annotations

from lightning_dopt._utils.hints import OrName
from lightning_dopt.combine import Damped
from lightning_dopt.compress import Identity
from lightning_dopt.compress.base import Codec, Compressor
from lightning_dopt.compress.memory import Direct
from lightning_dopt.corrections import RobustTracking, VarianceReduction
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.sync.apply import Blocking
from lightning_dopt.topology import Ring
from lightning_dopt.topology.base import Topology


@method_options
def robust_tracking(
    topology: OrName[Topology] | None = None,
    codec: OrName[Codec] | None = None,
    gain: float = 1.0,
    power: float = 1.0,
    offset: float = 100.0,
    *,
    variance_reduction: float | None = None,
) -> Plan:
    """Robust gradient tracking: track the accumulated gradients, with a decaying gain that averages out noise on the messages.

    Use it instead of :func:`gradient_tracking` if messages are noisy. The inner optimizer should be plain SGD, with a learning rate
    that decays like the gain, ``lr / (1 + t / offset)**power``.

    Args:
        topology: Communication graph; ``None`` means the ring.
        codec: Compresses both messages; a lossy compressor is used without a memory (``Direct``). With ``Averaged(codec)``
            receivers average the errors over all messages.
        gain: Initial gain of the averaging, in (0, 1].
        power: Decay exponent of the gain. With 1 the mean square error decays like ``1 / t``, with 0 it does not decay.
        offset: Steps until the gain has halved (with ``power=1``).
        variance_reduction: Track the estimates of :class:`~lightning_dopt.corrections.VarianceReduction` instead of gradients, with
            this initial weight, in (0, 1]. It decays like ``1 / (1 + t / offset)``. A step then takes two passes.

    Raises:
        ValueError: an option out of range.

    Source: Pu, "A Robust Gradient Tracking Method for Distributed Optimization over Directed Networks", arXiv 2003.13980;
    variance-reduced aggregation (VRA) estimates the neighbors' values from all their messages, here with ``Averaged``.
    With ``codec=Averaged(...)`` and ``variance_reduction`` this is a reconstruction of VRA-DSGT, arXiv 2501.05737.
    """
    codec = codec or Identity()
    if isinstance(codec, Compressor) and not codec.exact:
        codec = Direct(codec)
    topology = topology or Ring()
    combine = Damped(gain, power, offset)
    tracker = Sync(what="tracker", codec=codec, topology=topology, combine=combine)
    mix = Sync(signal="value", codec=codec, topology=topology, combine=combine, apply=Blocking("awc"))
    estimator = [] if variance_reduction is None else [VarianceReduction(variance_reduction, offset)]
    return Plan([tracker, mix], [*estimator, RobustTracking()])

"""Published methods of gossip with compressed messages: CHOCO-SGD, DeepSqueeze, Moniqua."""

from __future__ import annotations

from lightning_dopt._utils.hints import OrName
from lightning_dopt.compress import TopK
from lightning_dopt.compress.base import Compressor
from lightning_dopt.compress.memory import DeepSqueeze, Difference, MoniQua
from lightning_dopt.plan import Plan
from lightning_dopt.plans._options import method_options
from lightning_dopt.plans.gossip import gossip
from lightning_dopt.topology import Ring
from lightning_dopt.topology.base import Topology


@method_options
def choco_sgd(
    topology: OrName[Topology] | None = None, codec: OrName[Compressor] | None = None, gamma: float = 0.2
) -> Plan:
    """CHOCO-SGD: gossip that sends compressed differences to public copies of the weights.

    The default choice for compressed gossip. It works with any compressor and preserves the mean over the ranks. On a fixed
    graph each rank keeps two extra vectors: the public copy of its own weights, and the weighted sum of the neighbors' copies.

    Args:
        topology: Communication graph; ``None`` means the ring.
        codec: ``None`` means ``TopK(0.1)``.
        gamma: Step size towards the neighbors' copies, in (0, 1]; smaller for stronger compression.

    Raises:
        ValueError: ``gamma`` outside (0, 1].

    Source: Koloskova, Stich, Jaggi, arXiv 1902.00340; Koloskova et al., arXiv 1907.09356.
    """
    assert not isinstance(codec, str)
    return gossip(topology or Ring(), Difference(codec or TopK(0.1), gamma))


@method_options
def deep_squeeze(
    topology: OrName[Topology] | None = None, codec: OrName[Compressor] | None = None, eta: float = 0.1
) -> Plan:
    """DeepSqueeze: gossip that sends compressed weights with error feedback.

    Use it to save memory: it keeps one extra vector and no copies of the neighbors.

    Args:
        topology: Communication graph; ``None`` means the ring.
        codec: ``None`` means ``TopK(0.1)``.
        eta: Step size towards the neighbors' messages, in (0, 1]; a smaller step is slower but ends closer to consensus.

    Raises:
        ValueError: ``eta`` outside (0, 1].

    Source: Tang et al., "DeepSqueeze: Decentralization Meets Error-Compensated Compression", arXiv 1907.07346.
    """
    assert not isinstance(codec, str)
    return gossip(topology or Ring(), DeepSqueeze(codec or TopK(0.1), eta))


@method_options
def moniqua(topology: OrName[Topology] | None = None, bits: int = 8, theta: float = 1.0) -> Plan:
    """Moniqua: gossip that sends quantized weights modulo a bound on the distance between neighbors.

    Use it if a few bits per element are enough and there is no memory to spare: it keeps no extra vector.

    Args:
        topology: Communication graph; ``None`` means the ring.
        bits: Bits per element.
        theta: Bound on ``|x_i - x_j|`` in every coordinate. If it is too small, the ranks do not reach consensus.

    Raises:
        ValueError: an option out of range.

    Source: Lu, De Sa, "Moniqua: Modulo Quantized Communication in Decentralized SGD", arXiv 2002.11787.
    """
    return gossip(topology or Ring(), MoniQua(bits, theta))

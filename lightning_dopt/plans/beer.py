"""BEER: gradient tracking with compressed messages, exact on heterogeneous data."""

from __future__ import annotations

from lightning_dopt._utils.hints import OrName
from lightning_dopt.compress import TopK
from lightning_dopt.compress.base import Compressor
from lightning_dopt.compress.memory import Difference
from lightning_dopt.corrections import GradientTracking
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.sync.apply import Blocking
from lightning_dopt.topology import Ring
from lightning_dopt.topology.base import Topology


@method_options
def beer(topology: OrName[Topology] | None = None, codec: OrName[Compressor] | None = None, gamma: float = 0.2) -> Plan:
    """BEER: gradient tracking in which parameters and trackers are both sent as compressed differences.

    Use it for gossip with strong compression on heterogeneous data: with full gradients it reaches the optimum at a constant
    learning rate, where CHOCO-SGD keeps a bias. It sends two compressed messages per step and needs memory for six more
    copies of the parameters. Any inner optimizer works.

    ``V <- V + gamma (W - I) G + g - g_previous``, ``X <- X + gamma (W - I) H - lr V``, where ``G`` and ``H`` are the public
    copies of ``V`` and ``X``. The sum of the trackers equals the sum of the gradients for any compressor.

    Args:
        topology: Communication graph; ``None`` means the ring.
        codec: Compresses both messages; ``None`` means ``TopK(0.1)``.
        gamma: Step towards the neighbors' copies, in (0, 1]; smaller for stronger compression.

    Raises:
        ValueError: ``codec`` is not a compressor or ``gamma`` outside (0, 1].

    Source: Zhao et al., "BEER: Fast O(1/T) Rate for Decentralized Nonconvex Optimization with Communication Compression",
    arXiv 2201.13320.
    """
    assert not isinstance(codec, str)
    topology = topology or Ring()
    differences = Difference(codec or TopK(0.1), gamma)
    trackers = Sync(what="gradients", codec=differences, topology=topology)
    mix = Sync(signal="value", codec=differences, topology=topology, apply=Blocking(order="awc"))
    return Plan([trackers, mix], [GradientTracking(form="semi")])

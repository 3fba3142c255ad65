"""DProxSGT: gossip for losses with an l1 penalty, exact on heterogeneous data; CDProxSGT with compressed messages."""

from __future__ import annotations

from lightning_dopt._utils.hints import OrName
from lightning_dopt.compress.base import Codec
from lightning_dopt.corrections import GradientTracking, Prox
from lightning_dopt.plan import Plan
from lightning_dopt.plans._options import method_options
from lightning_dopt.plans.gossip import gossip
from lightning_dopt.topology import Ring
from lightning_dopt.topology.base import Topology


@method_options
def dprox_sgt(
    l1: float = 1e-4, topology: OrName[Topology] | None = None, codec: OrName[Codec] | None = None, match: str = "*"
) -> Plan:
    """DProxSGT: gradient tracking with a proximal step for an l1 penalty.

    Use it to train a sparse model by gossip: all ranks converge to the same sparse weights.

    Args:
        l1: Weight of the l1 penalty.
        topology: Communication graph; ``None`` means the ring.
        codec: Compresses both messages; a lossy compressor is wrapped in ``Difference`` (CDProxSGT).
        match: Pattern on the names of the parameters that are penalized.

    Raises:
        ValueError: an option out of range.

    Source: Yan et al., "Compressed Decentralized Proximal Stochastic Gradient Method for Nonconvex Composite Problems with
    Heterogeneous Data", arXiv 2302.14252.
    """
    plan = gossip(topology or Ring(), codec, "gradient_tracking")
    return Plan(plan.syncs, [GradientTracking(), Prox(l1, match)])

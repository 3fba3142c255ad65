"""RelaySGD: gossip on a tree that is exact on heterogeneous data without correcting gradients."""

from lightning_dopt._utils.hints import OrName
from lightning_dopt.combine import RelaySum
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.topology import Tree
from lightning_dopt.topology.base import Topology


@method_options
def relay_sgd(topology: OrName[Topology] | None = None) -> Plan:
    """RelaySGD: forward the models of all ranks along a tree, so that each rank averages them with weight ``1/n``.

    Use it on heterogeneous data if the network is a tree. A model arrives one step later for each link that it passes. It is exact
    with SGD. Adaptive optimizers such as Adam scale each rank's gradient differently, and are biased.

    Args:
        topology: A tree: ``Tree()`` (``None``), ``Chain()``, ``Star()``.

    Source: Vogels et al., "RelaySum for Decentralized Deep Learning on Heterogeneous Data", arXiv 2110.04175.
    """
    return Plan([Sync(topology=topology or Tree(), signal="value", combine=RelaySum())])

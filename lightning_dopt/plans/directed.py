"""Gossip over directed graphs (push-sum): SGP and Push-DIGing."""

from __future__ import annotations

from lightning_dopt._utils.hints import OrName
from lightning_dopt.combine import PushSum
from lightning_dopt.corrections import GradientTracking
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.topology import OnePeerExponential
from lightning_dopt.topology.base import Topology


@method_options
def sgp(topology: OrName[Topology] | None = None) -> Plan:
    """Stochastic gradient push (SGP): gossip over directed graphs that converges to the plain mean.

    Use it if links work in one direction only. Each rank needs to know only the ranks that it sends to.

    Args:
        topology: Graph with a column-stochastic mixing matrix, such as ``Directed(links)``. ``None`` means the one-peer
            exponential graph; its matrix is doubly stochastic, so SGP is plain gossip there.

    Source: Assran, Loizou, Ballas, Rabbat, "Stochastic Gradient Push for Distributed Deep Learning", arXiv 1811.10792.
    """
    return Plan([Sync(topology=topology or OnePeerExponential(), signal="value", combine=PushSum())])


@method_options
def push_diging(topology: OrName[Topology] | None = None) -> Plan:
    """Push-DIGing: gradient tracking over directed graphs.

    Use it instead of :func:`sgp` on heterogeneous data: it is exact there, for two messages per step.

    Args:
        topology: As for :func:`sgp`.

    Source: Nedic, Olshevsky, Shi, "Achieving Geometric Convergence for Distributed Optimization over Time-Varying
    Graphs", arXiv 1607.03218.
    """
    topology = topology or OnePeerExponential()
    syncs = [Sync(what="gradients", topology=topology), Sync(topology=topology, signal="value", combine=PushSum())]
    return Plan(syncs, [GradientTracking("semi")])

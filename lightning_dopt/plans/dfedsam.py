"""DFedSAM: sharpness-aware local steps, then one or several gossip exchanges."""

from __future__ import annotations

from lightning_dopt._utils.hints import OrName
from lightning_dopt.corrections import SAM
from lightning_dopt.plan import Plan
from lightning_dopt.plans._options import method_options
from lightning_dopt.plans.gossip import gossip
from lightning_dopt.topology import Ring
from lightning_dopt.topology.base import Topology


@method_options
def dfedsam(topology: OrName[Topology] | None = None, sync_every: int = 5, rho: float = 0.05, rounds: int = 1) -> Plan:
    """DFedSAM: decentralized federated averaging with sharpness-aware minimization (SAM).

    Use it for federated learning without a server on heterogeneous data: flat minima make the local models more consistent.
    SAM takes two backward passes per step.

    Args:
        topology: Communication graph; ``None`` means the ring.
        sync_every: Optimizer steps between exchanges.
        rho: Radius of the perturbation; 0 is decentralized federated averaging (DFedAvg).
        rounds: Gossip exchanges in a row; more than 1 gives DFedSAM-MGS.

    Raises:
        ValueError: an option out of range.

    Source: Shi et al., "Improving the Model Consistency of Decentralized Federated Learning", arXiv 2302.04083.
    """
    plan = gossip(topology or Ring(), sync_every=sync_every, rounds=rounds)
    return Plan(plan.syncs, [SAM(rho)])

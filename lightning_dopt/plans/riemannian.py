"""Gossip for orthonormal matrices: conjugate gradients and gradient tracking on the Stiefel manifold."""

from __future__ import annotations

from lightning_dopt._utils.checks import check_int
from lightning_dopt._utils.hints import OrName
from lightning_dopt.combine import Mixing, Repeated
from lightning_dopt.corrections import ConjugateGradient, GradientTracking, Stiefel
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.sync.apply import Blocking
from lightning_dopt.sync.what import Tracker
from lightning_dopt.topology import Ring
from lightning_dopt.topology.base import Topology


@method_options
def drcgd(match: str = "*.weight", topology: OrName[Topology] | None = None, rounds: int = 1) -> Plan:
    """DRCGD: decentralized Riemannian conjugate gradients on the Stiefel manifold.

    Use it to train matrices with orthonormal columns, such as in PCA. The inner optimizer should be SGD without momentum. With a
    constant learning rate it converges to a neighborhood of the optimum, with rates that decay like ``1 / sqrt(k)`` to the optimum.

    Args:
        match: Pattern on the names of the orthonormal matrices; all other parameters are trained by plain gossip.
        topology: Graph with a symmetric mixing matrix; ``None`` means the ring.
        rounds: Gossip exchanges of weights and directions per step (K in the paper).

    Raises:
        ValueError: an option out of range.

    Source: Chen et al., "Decentralized Riemannian Conjugate Gradient Method on the Stiefel Manifold",
    arXiv 2308.10547.
    """
    check_int("drcgd", "rounds", rounds, 1)
    topology = topology or Ring()
    combine = Mixing() if rounds == 1 else Repeated(rounds)
    directions = Sync(what=Tracker(match), topology=topology, combine=combine)
    mix = Sync(signal="value", topology=topology, combine=combine, apply=Blocking("awc"))
    return Plan([directions, mix], [Stiefel(match), ConjugateGradient(match)])


@method_options
def riemannian_tracking(match: str = "*.weight", topology: OrName[Topology] | None = None) -> Plan:
    """Riemannian gradient tracking: decentralized optimization on the Stiefel manifold, exact on heterogeneous data.

    Use it instead of :func:`drcgd` to reach the optimum with a constant learning rate.

    Args:
        match: As for :func:`drcgd`.
        topology: Graph with a doubly stochastic mixing matrix; ``None`` means the ring.

    Source: Chen, Garcia, Hong, Shahrampour, "Decentralized Riemannian Gradient Descent on the Stiefel Manifold",
    arXiv 2102.07091.
    """
    topology = topology or Ring()
    syncs = [Sync(what="gradients", topology=topology), Sync(signal="value", topology=topology, apply=Blocking("awc"))]
    return Plan(syncs, [GradientTracking("semi"), Stiefel(match)])

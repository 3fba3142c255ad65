"""Norms, consensus rates and bounds for weighted means, and a report that compares two training strategies.

Node weights ``lambda`` are scaled to sum to ``n``, so that equal weights are all one. They define the weighted inner
product ``<X, Y> = sum_i lambda_i <x_i, y_i>`` of matrices with one row per rank. A mixing matrix is self-adjoint in
this inner product exactly if detailed balance ``lambda_i W[i, j] = lambda_j W[j, i]`` holds, as for
:class:`~lightning_dopt.topology.NodeWeighted`. A doubly stochastic matrix is not, unless weights are equal.

Two strategies minimize ``sum_i lambda_i f_i`` over a graph. Strategy I weights the losses and mixes with a doubly
stochastic matrix. Strategy II uses unweighted losses and mixes with a row-stochastic matrix for ``lambda``. This module
compares them, with dense float64 matrices at a cost of ``O(n**3)``.

Source: Liu, Kong, Lu, Yuan, Zhao, "Row-Stochastic Matrices Can Provably Outperform Doubly Stochastic Matrices in
Decentralized Learning", arXiv 2511.19513. Theorem 7.1 and Corollary 7.3 are from this paper; bounds marked "derived"
follow from the definitions.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from lightning_dopt.errors import RefusalError
from lightning_dopt.topology.node_weights import NodeRule, NodeWeighted
from lightning_dopt.topology.spectrum import consensus_rate, lambda_min
from lightning_dopt.topology.weights import UndirectedGraph

Weights = Sequence[float] | Tensor
SLACK = 1.8e-3
"""Default for ``eta_0`` of Theorem 7.1, with which its claims were reproduced."""

# ---------------------------------------------------------------------- weighted inner product


def node_weights(lam: Weights) -> Tensor:
    """Return ``lambda`` as float64, shape (n,), scaled to sum to ``n``. The input may be shares, counts or other weights.

    Raises:
        ValueError: the weights are not a list of positive finite numbers.
    """
    weights = torch.as_tensor(lam, dtype=torch.float64)
    if weights.dim() != 1 or not len(weights) or not bool(((weights > 0) & weights.isfinite()).all()):
        raise RefusalError(f"node_weights(lam={lam!r}): must be one positive number per rank")
    return weights * (len(weights) / weights.sum())


def operator_norm(M: Tensor, lam: Weights) -> float:
    """Return the operator norm of ``M`` in the weighted norm: ``||D^1/2 M D^-1/2||_2``."""
    return float(torch.linalg.matrix_norm(_euclidean(M, lam), 2))


def _euclidean(M: Tensor, lam: Weights) -> Tensor:
    """Return ``D^1/2 M D^-1/2``, the matrix that represents ``M`` in Euclidean space."""
    root = node_weights(lam).sqrt()
    return root[:, None] * M.double() / root


# ---------------------------------------------------------------------- consensus rates


def weighted_rate(W: Tensor, lam: Weights) -> float:
    """Return ``rho_Lambda = ||W - 1 lambda' / n||`` in the weighted norm, the factor on the weighted consensus distance per round.

    If ``W`` is in detailed balance with ``lambda``, this is the second largest modulus of its eigenvalues.
    """
    return consensus_rate(W, node_weights(lam).tolist())


def plain_rate(W: Tensor) -> float:
    """Return ``rho_J = ||W - 1 1' / n||_2``, the factor on the consensus distance per round, for a doubly stochastic ``W``."""
    return consensus_rate(W)


def kappa(lam: Weights) -> float:
    """Return ``kappa_lambda = sqrt(max lambda / min lambda)``, at least 1, which bounds the ratio of weighted and plain norm."""
    weights = node_weights(lam)
    return float((weights.max() / weights.min()).sqrt())


def transient_prefactor(W: Tensor, lam: Weights, t: int) -> float:
    """Return the transient growth after ``t`` rounds in the weighted norm: ``||(W - 1 pi')^t|| / r^t``.

    ``pi`` are the stationary weights of ``W``, and ``r`` is the largest modulus of the eigenvalues of ``W - 1 pi'``.
    The result is 1 for all ``t`` if ``W`` is self-adjoint in the weighted inner product. For a symmetric doubly
    stochastic ``W`` it is in ``[1, kappa_lambda]``, and in general larger than 1 for some ``t``, even if each round
    reduces the plain consensus distance.

    Args:
        W: a row-stochastic mixing matrix with positive stationary weights, shape (n, n).
        lam: the node weights of the norm.
        t: number of rounds, at least 1.

    Raises:
        ValueError: ``t < 1``.
    """
    if t < 1:
        raise RefusalError(f"transient_prefactor(t={t!r}): must be an integer of at least 1")
    decay, rate = _decay(W)
    if rate < 1e-12:  # consensus after one round
        return 1.0
    return float(torch.linalg.matrix_norm(torch.linalg.matrix_power(_euclidean(decay / rate, lam), t), 2))


def _decay(W: Tensor) -> tuple[Tensor, float]:
    """Return ``W - 1 pi'`` with the stationary weights ``pi``, and the largest modulus of its eigenvalues."""
    w = W.double()
    n = len(w)
    system = torch.cat([w.T - torch.eye(n, dtype=torch.float64), torch.ones(1, n, dtype=torch.float64)])
    right = torch.zeros(n + 1, 1, dtype=torch.float64)
    right[-1] = 1.0
    decay = w - torch.linalg.lstsq(system, right).solution.T  # 1 pi'
    return decay, float(torch.linalg.eigvals(decay).abs().max())


# ---------------------------------------------------------------------- comparison of the strategies


@dataclass(frozen=True)
class Penalties:
    """Disadvantages of Strategy I compared to Strategy II, as factors; all are 1 for equal weights."""

    geometry: float
    """``kappa_lambda``, bound on the factor between plain and weighted contraction (derived)."""

    injection: float
    """``sqrt(max lambda)``, bound on the factor by which weighting increases the weighted norm of gradients (derived)."""

    step: float
    """``max lambda``, the factor on the stability limit of the learning rate, ``lr max(lambda) L < 2`` (derived)."""


def penalties(lam: Weights) -> Penalties:
    """Return the three penalties of Strategy I."""
    top = float(node_weights(lam).max())
    return Penalties(geometry=kappa(lam), injection=top**0.5, step=top)


@dataclass(frozen=True)
class BoundComparison:
    """Theorem 7.1: if ``left >= right``, the convergence bound of Strategy II is better than that of Strategy I.

    This compares bounds only. The error of a run also depends on noise and heterogeneity.
    """

    left: float
    """``1 - rho_Lambda``, the spectral gap of the row-stochastic matrix."""

    right: float
    """``max((1 + slack) kappa_lambda^(-1/3), max(lambda)^(-1/2)) (1 - rho_J)``."""

    @property
    def holds(self) -> bool:
        """Whether the condition holds (it is sufficient, not necessary)."""
        return self.left >= self.right


def compare_bounds(W: Tensor, doubly: Tensor, lam: Weights, slack: float = SLACK) -> BoundComparison:
    """Compute both sides of Theorem 7.1.

    Args:
        W: the row-stochastic matrix of Strategy II.
        doubly: the doubly stochastic matrix of Strategy I.
        lam: the node weights.
        slack: ``eta_0 > 0`` of the theorem.
    """
    factor = max((1 + slack) * kappa(lam) ** (-1 / 3), float(node_weights(lam).max()) ** -0.5)
    return BoundComparison(1.0 - weighted_rate(W, lam), factor * (1.0 - plain_rate(doubly)))


def degree_match(degrees: Sequence[int], lam: Weights) -> float:
    """Return how proportional weights and degrees are: ``min_i (lambda_i / d_i) / max_i (lambda_i / d_i)``, in (0, 1].

    1 is best (Corollary 7.3): ranks with large weights should have many neighbors.
    """
    ratio = node_weights(lam) / torch.as_tensor(degrees, dtype=torch.float64).clamp(min=1.0)
    return float(ratio.min() / ratio.max())


def gap_bound(W: Tensor, doubly: Tensor, lam: Weights) -> float:
    """Return a lower bound on ``1 - lambda_2(W)``: ``tau / max(lambda) * (1 - lambda_2(doubly))``.

    ``tau`` is the largest number with ``L_s >= tau L_d`` (Loewner order) for the Laplacians of the conductances
    ``lambda_i W[i, j]`` and ``doubly[i, j]`` (derived, from the Rayleigh quotients of both gaps).

    Args:
        W: a matrix in detailed balance with ``lam``.
        doubly: a symmetric doubly stochastic matrix on a connected graph.
        lam: the node weights.
    """
    weights = node_weights(lam)
    n = len(weights)
    if n == 1:
        return 1.0
    weighted, plain = torch.diag(weights) - weights[:, None] * W.double(), torch.eye(n) - doubly.double()
    values, vectors = torch.linalg.eigh(plain)
    half = vectors[:, 1:] / values[1:].sqrt()  # orthogonal to consensus, where both Laplacians are zero
    tau = float(torch.linalg.eigvalsh(half.T @ weighted @ half).min())
    return tau / float(weights.max()) * float(values[1])


# ---------------------------------------------------------------------- the report


@dataclass(frozen=True)
class WeightedReport:
    """Comparison of weighted losses (Strategy I) and weighted mixing (Strategy II) on a graph, before training."""

    weights: list[float]
    """``lambda``, summing to ``n``."""

    rule: NodeRule
    """The rule of the row-stochastic matrix."""

    kappa: float
    """``sqrt(max lambda / min lambda)``."""

    weighted_rate: float
    """``rho_Lambda`` of the row-stochastic matrix: the factor on the weighted consensus distance per round."""

    plain_rate: float
    """``rho_J`` of the Metropolis-Hastings matrix: the factor on the plain consensus distance per round."""

    plain_step: float
    """The factor of this matrix on the weighted consensus distance per round; it can grow if the factor is above 1."""

    plain_prefactor: float
    """The largest :func:`transient_prefactor` of this matrix within 50 rounds; it is 1 for the row-stochastic one."""

    weighted_lambda_min: float
    """Smallest eigenvalue of the row-stochastic matrix."""

    plain_lambda_min: float
    """Smallest eigenvalue of the doubly stochastic matrix."""

    degree_match: float
    """See :func:`degree_match`."""

    gap_bound: float
    """See :func:`gap_bound`."""

    penalties: Penalties
    """Penalties of Strategy I."""

    bounds: BoundComparison
    """Comparison by Theorem 7.1."""

    @property
    def recommendation(self) -> str:
        """The strategy to try first, with the reason. It is based on bounds."""
        if self.kappa - 1 < 1e-9:
            return "Weights are equal: plain gossip minimizes the mean loss."
        gaps = f"gap {self.bounds.left:.3g} against {self.bounds.right:.3g}"
        if self.bounds.holds:
            remark = "."
            if self.degree_match <= 0.999:
                remark = (
                    f"; degrees are not proportional to weights (degree match {self.degree_match:.2g}), so weighted "
                    "losses (I) can still be better."
                )
            return f"Weighted mixing (II) has the better bound (Theorem 7.1: {gaps}); this compares bounds, not errors{remark}"
        return (
            f"The bound does not favor weighted mixing (II) (Theorem 7.1: {gaps}): weighted losses (I) may be better with plain "
            "SGD; with Adam or clipping only II preserves the weights. More links at ranks with large weights improve II."
        )


def weighted_report(
    graph: UndirectedGraph, n: int, lam: Weights, rule: NodeRule = "metropolis", laziness: float | None = None
) -> WeightedReport:
    """Compare both strategies on ``graph``: Metropolis-Hastings for I, :class:`NodeWeighted` for II.

    Args:
        graph: the graph.
        n: world size.
        lam: node weights, one positive number per rank, of any scale.
        rule: rule of the row-stochastic matrix, see :class:`NodeWeighted`.
        laziness: see :class:`NodeWeighted`.

    Raises:
        ValueError: weights that are not ``n`` positive numbers, a graph that is not undirected or does not support ``n`` ranks.
    """
    weights = node_weights(lam)
    topology = NodeWeighted(graph, shares=(weights / weights.sum()).tolist(), rule=rule, laziness=laziness)
    weighted, doubly = topology.matrix(n), graph.matrix(n)
    return WeightedReport(
        weights=weights.tolist(),
        rule=rule,
        kappa=kappa(weights),
        weighted_rate=weighted_rate(weighted, weights),
        plain_rate=plain_rate(doubly),
        plain_step=operator_norm(doubly - 1.0 / n, weights),
        plain_prefactor=max(transient_prefactor(doubly, weights, t) for t in range(1, 51)),
        weighted_lambda_min=lambda_min(_euclidean(weighted, weights)),  # of the similar symmetric matrix
        plain_lambda_min=lambda_min(doubly),
        degree_match=degree_match([graph.degree(n, i) for i in range(n)], weights),
        gap_bound=gap_bound(weighted, doubly, weights),
        penalties=penalties(weights),
        bounds=compare_bounds(weighted, doubly, weights),
    )

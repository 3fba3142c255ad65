"""Convergence of topologies: consensus rates, spectral gaps, checks of mixing matrices, summaries.

Matrices are dense, with shape (n, n) and ``x_i <- sum_j W[i, j] x_j``. Computations use float64. ``J`` is the matrix
with all entries ``1/n``, which computes the exact mean.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from lightning_dopt.errors import RefusalError
from lightning_dopt.topology._graph import stationary_weights, strongly_connected
from lightning_dopt.topology.base import Topology

_EXACT = 1e-12


class Product(NamedTuple):
    """Product of the mixing matrices of several rounds."""

    matrix: Tensor
    """``W(rounds - 1) ... W(1) W(0)``, float64, shape (n, n)."""

    rounds: int
    """Number of rounds."""

    exact: bool
    """Whether the matrix equals ``J`` (to 1e-12), so that these rounds give the exact mean."""


@dataclass(frozen=True)
class MatrixCheck:
    """Properties of a mixing matrix, with the largest deviations."""

    row_error: float
    """Largest deviation of a row sum from one."""

    column_error: float
    """Largest deviation of a column sum from one."""

    symmetry_error: float
    """Largest entry of ``|W - W'|``."""

    smallest_entry: float
    """The smallest entry; if it is negative, a round is not a convex combination."""

    tolerance: float
    """Largest deviation that is accepted."""

    @property
    def row_stochastic(self) -> bool:
        """Whether rows sum to one and no entry is negative: a round preserves consensus."""
        return self.row_error <= self.tolerance and self.nonnegative

    @property
    def column_stochastic(self) -> bool:
        """Whether columns sum to one and no entry is negative: a round preserves the sum over all ranks."""
        return self.column_error <= self.tolerance and self.nonnegative

    @property
    def doubly_stochastic(self) -> bool:
        """Whether rows and columns sum to one and no entry is negative: if mixing converges, then to the plain mean."""
        return self.row_stochastic and self.column_stochastic

    @property
    def symmetric(self) -> bool:
        """Whether the matrix equals its transpose."""
        return self.symmetry_error <= self.tolerance

    @property
    def nonnegative(self) -> bool:
        """Whether no entry is negative."""
        return self.smallest_entry >= -self.tolerance


@dataclass(frozen=True)
class TopologySummary:
    """Properties of a topology for one world size."""

    name: str
    """The ``repr`` of the topology."""

    n: int
    """World size."""

    period: int | None
    """Number of rounds after which the graphs repeat; ``None`` if they never do."""

    rounds: int
    """Number of rounds for ``rate``: one period, or ``n`` rounds if there is none."""

    max_degree: int
    """Largest number of neighbors of a rank in a round."""

    messages: float
    """Average number of messages per rank and round."""

    directed: bool
    """Whether links may be one-way."""

    symmetric: bool
    """Whether the matrix of each round is symmetric."""

    doubly_stochastic: bool
    """Whether each round preserves consensus and the plain mean."""

    row_stochastic: bool
    """Whether each round preserves consensus; if not, only push-sum can use the topology."""

    column_stochastic: bool
    """Whether each round preserves the sum over all ranks."""

    is_mean: bool
    """Whether each round is the exact mean."""

    connected: bool
    """Whether the links of all ``rounds`` together are a strongly connected graph."""

    exact: bool
    """Whether ``rounds`` rounds give the exact mean."""

    rate: float
    """Worst-case factor on the consensus distance after ``rounds`` rounds; 0 if ``exact``.

    The distance is Euclidean, weighted by the stationary weights. If only columns sum to one, it is that of the
    push-sum ratios. If the mean is preserved only in expectation, it is the largest value minus the smallest.
    """

    rate_per_round: float
    """``rate ** (1 / rounds)``."""

    lambda_min: float
    """Smallest real part of the eigenvalues over all rounds."""

    @property
    def spectral_gap(self) -> float:
        """``1 - rate_per_round``."""
        return 1.0 - self.rate_per_round


def consensus_rate(W: Tensor, stationary: Sequence[float] | None = None) -> float:
    """Return ``||W - J||_2``, the worst-case factor on the consensus distance per round.

    This is the largest singular value, which for a matrix that is not normal exceeds the largest eigenvalue modulus.

    Args:
        W: mixing matrix, shape (n, n).
        stationary: positive weights ``lambda`` with ``lambda W = lambda`` for a matrix that is not doubly stochastic.
            The rate is then measured in their norm: ``||D^(1/2) (W - 1 lambda') D^(-1/2)||_2``, ``D = diag(lambda)``.

    Raises:
        ValueError: ``W`` is not square, or ``stationary`` has another length or an entry that is not positive.
    """
    w = _square("consensus_rate", W)
    n = len(w)
    if stationary is None:
        return float(torch.linalg.matrix_norm(w - 1.0 / n, 2))
    weights = torch.as_tensor(stationary, dtype=torch.float64)
    if weights.shape != (n,) or not bool((weights > 0).all()):
        raise RefusalError(f"consensus_rate(stationary={list(stationary)!r}): must be {n} positive weights")
    root = (weights / weights.sum()).sqrt()
    return float(torch.linalg.matrix_norm(root[:, None] * w / root - root[:, None] * root, 2))


def spectral_gap(W: Tensor) -> float:
    """Return ``1 - consensus_rate(W)``: 1 for the exact mean, 0 if the consensus distance may stay constant.

    Raises:
        ValueError: ``W`` is not square.
    """
    return 1.0 - consensus_rate(W)


def lambda_min(W: Tensor) -> float:
    """Return the smallest real part of the eigenvalues of ``W``.

    Some methods need a lower bound: D2 with a symmetric ``W`` needs more than -1/3.
    :class:`~lightning_dopt.topology.Lazy` raises it to at least 0.

    Raises:
        ValueError: ``W`` is not square.
    """
    w = _square("lambda_min", W)
    if torch.allclose(w, w.T, rtol=0.0, atol=_EXACT):
        return float(torch.linalg.eigvalsh(w).min())
    return float(torch.linalg.eigvals(w).real.min())


def check_matrix(W: Tensor, tolerance: float = _EXACT) -> MatrixCheck:
    """Measure row sums, column sums, symmetry and signs of ``W``.

    Raises:
        ValueError: ``W`` is not square.
    """
    w = _square("check_matrix", W)
    return MatrixCheck(
        row_error=float((w.sum(1) - 1).abs().max()),
        column_error=float((w.sum(0) - 1).abs().max()),
        symmetry_error=float((w - w.T).abs().max()),
        smallest_entry=float(w.min()),
        tolerance=tolerance,
    )


def product(topology: Topology, n: int, rounds: int | None = None) -> Product:
    """Return the product of the first ``rounds`` matrices; by default one period, or ``n`` rounds if the graphs never repeat.

    Raises:
        ValueError: the topology does not support ``n`` ranks, or ``rounds`` is negative.
    """
    topology.check(n)
    count = (topology.period(n) or n) if rounds is None else rounds
    if count < 0:
        raise RefusalError(f"product(rounds={rounds!r}): must be at least 0")
    total = torch.eye(n, dtype=torch.float64)
    for step in range(count):
        total = topology.matrix(n, step) @ total
    return Product(total, count, bool((total - 1.0 / n).abs().max() <= _EXACT))


def summary(topology: Topology, n: int) -> TopologySummary:
    """Compute the properties of a topology for ``n`` ranks, at a cost of ``O(n**3)`` per round of a period.

    Raises:
        ValueError: the topology does not support ``n`` ranks.
    """
    total = product(topology, n)
    steps, ranks = range(total.rounds), range(n)
    rate = 0.0 if total.exact else _rate(topology, n, total.matrix)
    sources = [[topology.neighbors(n, i, step) for i in ranks] for step in steps]
    union = [sorted({j for lists in sources for j in lists[i]}) for i in ranks]
    return TopologySummary(
        name=repr(topology),
        n=n,
        period=topology.period(n),
        rounds=total.rounds,
        max_degree=topology.max_degree(n),
        messages=sum(len(row) for lists in sources for row in lists) / (n * total.rounds),
        directed=topology.directed,
        symmetric=topology.symmetric(n),
        doubly_stochastic=topology.doubly_stochastic(n),
        row_stochastic=topology.row_stochastic(n),
        column_stochastic=topology.column_stochastic(n),
        is_mean=topology.is_mean(n),
        connected=strongly_connected(union),
        exact=total.exact,
        rate=rate,
        rate_per_round=rate ** (1.0 / total.rounds),
        lambda_min=min(lambda_min(topology.matrix(n, step)) for step in steps),
    )


def _rate(topology: Topology, n: int, w: Tensor) -> float:
    """Return the worst-case factor on the consensus distance for any kind of mixing matrix, see :attr:`TopologySummary.rate`."""
    if topology.doubly_stochastic(n):
        return consensus_rate(w)
    if not topology.row_stochastic(n):
        # push-sum: u = w u, v = w v. The ratio u / v follows the transpose, with the stationary weights of v
        limit = stationary_weights(w.T)
        return consensus_rate(w.T, limit) if min(limit) > 0 else 1.0
    weights = torch.tensor(topology.stationary(n), dtype=torch.float64)
    if float((weights @ w - weights).abs().max()) <= 1e-6:
        return consensus_rate(w, weights.tolist())
    # the mean is preserved only in expectation: use the factor on the largest minus the smallest value, at most one
    return float((w[:, None, :] - w[None, :, :]).abs().sum(2).max()) / 2


def _square(owner: str, W: Tensor) -> Tensor:
    if W.dim() != 2 or W.shape[0] != W.shape[1] or W.shape[0] == 0:
        raise RefusalError(f"{owner}(W): must be a square matrix, got shape {tuple(W.shape)}")
    return W.to(torch.float64)

"""Mixing weights for undirected graphs, and the lazy version of a topology."""

from __future__ import annotations

import math
from abc import abstractmethod
from functools import lru_cache
from typing import Literal

from lightning_dopt._utils.checks import check_choice
from lightning_dopt.errors import RefusalError
from lightning_dopt.topology.base import Topology
from lightning_dopt.topology.optimal import best_constant, fastest

WeightRule = Literal["metropolis", "max_degree", "lazy", "laplacian", "fastest", "fdla"]
"""Weight rules of undirected graphs; see :class:`UndirectedGraph`."""

RULES: tuple[WeightRule, ...] = ("metropolis", "max_degree", "lazy", "laplacian", "fastest", "fdla")

_SOLVED = ("fastest", "fdla")


class UndirectedGraph(Topology):
    """A static undirected graph with mixing weights by a rule; subclasses implement :meth:`adjacent`.

    The self-weight is one minus the sum of the other weights. With ``d_i`` neighbors of rank ``i``, the rules are:

    * ``"metropolis"``: ``W[i, j] = 1 / (1 + max(d_i, d_j))``, which needs only the degrees of neighbors;
    * ``"max_degree"``: ``W[i, j] = 1 / (1 + max_k d_k)``, the same weight for all links;
    * ``"lazy"``: ``(I + W) / 2`` with the Metropolis matrix ``W``, so that no eigenvalue is negative;
    * ``"laplacian"``: the best constant weight: ``2 / (lambda_2 + lambda_max)`` with eigenvalues of the graph
      Laplacian, or ``1 / max_k d_k`` if that is smaller, so that no self-weight is negative;
    * ``"fastest"``: the symmetric, nonnegative weights with the smallest consensus rate (fastest mixing Markov chain);
      links that do not help are not used, so :meth:`max_degree` is an upper bound;
    * ``"fdla"``: the same with weights of any sign (fastest distributed linear averaging). Self-weights may be
      negative, so a round is not a convex combination. This works for linear averaging; there is no proof for lossy or
      robust combining.

    All matrices are symmetric and doubly stochastic. The first three have a positive diagonal; with the fourth and
    fifth a self-weight may be zero. The last three are computed once from the graph, by deterministic float64
    operations rounded to 12 (``"laplacian"``) or 9 digits, so all ranks get the same values without communication. The
    last two take seconds for a few hundred links. If all degrees are equal, the first two rules are the same. If all
    links are equivalent (ring, hypercube, square torus, star), the fourth and fifth are the same.

    Sources: Xiao, Boyd and Lall, "A Scheme for Robust Distributed Sensor Fusion Based on Average Consensus" (2005); Xiao
    and Boyd, "Fast linear iterations for distributed averaging" (2004); Boyd, Diaconis and Xiao, "Fastest mixing Markov
    chain on a graph" (2004).
    """

    weights: WeightRule

    def __init__(self, weights: WeightRule = "metropolis") -> None:
        check_choice(type(self).__name__, "weights", weights, RULES)
        self.weights = weights

    @abstractmethod
    def adjacent(self, n: int, rank: int) -> list[int]:
        """Return the neighbors of ``rank``, ascending, without ``rank`` itself."""

    def degree(self, n: int, rank: int) -> int:
        """Return the number of neighbors of ``rank``."""
        return len(self.adjacent(n, rank))

    def row(self, n: int, rank: int, step: int = 0) -> dict[int, float]:
        """The weights of the links of ``rank`` by the rule; the same in each round."""
        if self.weights in _SOLVED:
            return dict(_solved(self, n)[rank])
        links = self.adjacent(n, rank)
        if self.weights == "max_degree":
            row = dict.fromkeys(links, 1.0 / (1 + self.max_degree(n)))
        elif self.weights == "laplacian":
            row = dict.fromkeys(links, _constant(self, n))
        else:
            own = self.degree(n, rank)
            scale = 0.5 if self.weights == "lazy" else 1.0
            row = {j: scale / (1 + max(own, self.degree(n, j))) for j in links}
        return _completed(row, rank)

    def is_tree(self, n: int) -> bool:
        """Return whether the connected graph has no cycle, that is, ``n - 1`` links."""
        return sum(self.degree(n, rank) for rank in range(n)) == 2 * (n - 1)

    def neighbors(self, n: int, rank: int, step: int = 0) -> list[int]:
        """The neighbors of ``rank``, ascending; the same in each round."""
        return super().neighbors(n, rank, step) if self.weights in _SOLVED else self.adjacent(n, rank)

    def is_mean(self, n: int) -> bool:
        """Return whether all ranks are neighbors with weight ``1/n``."""
        return n == 1 or (self.weights != "lazy" and all(self.degree(n, i) == n - 1 for i in range(n)))


def _completed(row: dict[int, float], rank: int) -> dict[int, float]:
    """Add the self-weight to a row: one minus the other weights, or zero if only rounding errors remain."""
    own = 1.0 - math.fsum(row.values())
    row[rank] = 0.0 if abs(own) < 1e-14 else own
    return row


@lru_cache(maxsize=64)
def edges_of(graph: UndirectedGraph, n: int) -> tuple[tuple[int, int], ...]:
    """Return each link of a graph once, as a pair of ranks."""
    return tuple((i, j) for i in range(n) for j in graph.adjacent(n, i) if i < j)


@lru_cache(maxsize=64)
def _constant(graph: UndirectedGraph, n: int) -> float:
    """Return the best constant weight for the links of a graph."""
    return best_constant(n, edges_of(graph, n))


@lru_cache(maxsize=256)
def _solved(graph: UndirectedGraph, n: int) -> tuple[dict[int, float], ...]:
    """Return the rows of the optimal matrix of a graph, without links of weight zero."""
    edges = edges_of(graph, n)
    rows: list[dict[int, float]] = [{} for _ in range(n)]
    for (i, j), weight in zip(edges, fastest(n, edges, positive=graph.weights == "fastest"), strict=True):
        if weight:
            rows[i][j] = rows[j][i] = weight
    return tuple(_completed(row, rank) for rank, row in enumerate(rows))


class Wrapper(Topology):
    """Base class of topologies with the links and rounds of another one."""

    topology: Topology

    def check(self, n: int) -> None:
        """Raise ``ValueError`` if the inner topology does not support ``n`` ranks."""
        self.topology.check(n)

    def period(self, n: int) -> int | None:
        """The period of the inner topology."""
        return self.topology.period(n)

    def neighbors(self, n: int, rank: int, step: int = 0) -> list[int]:
        """The neighbors in the inner topology."""
        return self.topology.neighbors(n, rank, step)

    def receivers(self, n: int, rank: int, step: int = 0) -> list[int]:
        """The receivers in the inner topology."""
        return self.topology.receivers(n, rank, step)

    def max_degree(self, n: int) -> int:
        """The largest degree of the inner topology."""
        return self.topology.max_degree(n)

    def doubly_stochastic(self, n: int) -> bool:
        """Return whether the inner matrices are doubly stochastic."""
        return self.topology.doubly_stochastic(n)


class SameLimit(Wrapper):
    """Base class of wrappers that also keep the symmetry of the inner matrices, and the mean to which they converge."""

    def is_tree(self, n: int) -> bool:
        """Return whether the inner graph is a tree."""
        return self.topology.is_tree(n)

    def symmetric(self, n: int) -> bool:
        """Return whether the inner matrices are symmetric."""
        return self.topology.symmetric(n)

    def stationary(self, n: int) -> list[float]:
        """The stationary weights of the inner topology."""
        return self.topology.stationary(n)


class Lazy(SameLimit):
    """The lazy version of another topology: ``(I + W) / 2`` in every round.

    Links and stationary weights do not change. Each eigenvalue ``mu`` becomes ``(1 + mu) / 2``. So a symmetric matrix
    has no negative eigenvalue, as exact diffusion and NIDS require, but the spectral gap may be halved.

    Args:
        topology: the inner topology.

    Raises:
        ValueError: ``topology`` is not a topology.
    """

    def __init__(self, topology: Topology) -> None:
        if not isinstance(topology, Topology):
            raise RefusalError(f"Lazy(topology={topology!r}): must be a topology such as Ring()")
        self.topology = topology
        self.directed = topology.directed

    def row(self, n: int, rank: int, step: int = 0) -> dict[int, float]:
        """Half of the inner row, plus 1/2 for ``rank`` itself."""
        row = {j: weight / 2 for j, weight in self.topology.row(n, rank, step).items()}
        row[rank] = row.get(rank, 0.0) + 0.5
        return row

    def reversible(self, n: int) -> bool:
        """Return whether the inner topology is reversible."""
        return self.topology.reversible(n)

    def row_stochastic(self, n: int) -> bool:
        """Return whether the rows of the inner matrices sum to one."""
        return self.topology.row_stochastic(n)

    def column_stochastic(self, n: int) -> bool:
        """Return whether the columns of the inner matrices sum to one."""
        return self.topology.column_stochastic(n)


class RowNormalised(Wrapper):
    """Another topology with rows divided by their sums, for tensors that are averaged without push-sum weights (statistics).

    Args:
        topology: The inner topology, usually column-stochastic.
    """

    def __init__(self, topology: Topology) -> None:
        self.topology = topology
        self.directed = topology.directed

    def row(self, n: int, rank: int, step: int = 0) -> dict[int, float]:
        """The inner row, divided by its sum."""
        row = self.topology.row(n, rank, step)
        total = math.fsum(row.values())
        return {j: weight / total for j, weight in row.items()}

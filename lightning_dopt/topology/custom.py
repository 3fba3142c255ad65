"""Custom topologies, given by adjacency lists or a mixing matrix."""

from __future__ import annotations

import math
from collections import Counter

from lightning_dopt.errors import RefusalError
from lightning_dopt.topology._graph import GraphLike, check_size, links_of, stationary_weights, strongly_connected
from lightning_dopt.topology.base import Topology
from lightning_dopt.topology.weights import UndirectedGraph, WeightRule

_TOLERANCE = 1e-6


class FromAdjacency(UndirectedGraph):
    """A custom undirected graph.

    Args:
        links: the neighbors of each rank, for example ``[[1, 2], [0], [0]]`` for a star of three.
        weights: see :class:`~lightning_dopt.topology.UndirectedGraph`.

    Raises:
        ValueError: a link to a rank that does not exist or to itself, a link given twice or from one end only, a graph
            that is not connected; from ``check``, a world size other than the number of lists.
    """

    def __init__(self, links: list[list[int]], weights: WeightRule = "metropolis") -> None:
        super().__init__(weights)
        self.links = [sorted(row) for row in links]
        self._check_links()

    @classmethod
    def from_networkx(cls, graph: GraphLike, weights: WeightRule = "metropolis") -> FromAdjacency:
        """Create the topology from an undirected networkx graph, or any object with ``nodes``, ``edges`` and ``is_directed()``.

        Ranks are the node numbers if the nodes are 0 to n - 1, otherwise the positions in ``graph.nodes``. Loops,
        repeated edges and edge weights are ignored.

        Raises:
            ValueError: as the constructor, or the graph is directed or has no nodes.
        """
        if graph.is_directed():
            raise RefusalError("FromAdjacency: the graph is directed; use Directed.from_networkx")
        return cls(links_of("FromAdjacency", graph), weights)

    def _check_links(self) -> None:
        n = len(self.links)
        if n == 0:
            raise RefusalError("FromAdjacency(links=[]): needs one list for each rank")
        known = [Counter(row) for row in self.links]
        for i, row in enumerate(self.links):
            for j in row:
                if isinstance(j, bool) or not isinstance(j, int) or not 0 <= j < n or j == i:
                    raise RefusalError(
                        f"FromAdjacency: rank {i} is linked to {j!r}; must be another rank in 0..{n - 1}"
                    )
                if known[i][j] > 1:
                    raise RefusalError(f"FromAdjacency: rank {i} lists rank {j} more than once")
                if i not in known[j]:
                    raise RefusalError(
                        f"FromAdjacency: rank {i} lists rank {j} but {j} does not list {i}; list both ways"
                    )
        if not strongly_connected(self.links):
            raise RefusalError(f"FromAdjacency: the graph of {n} ranks is not connected; add links")

    def check(self, n: int) -> None:
        """Raise ``ValueError`` unless ``n`` is the number of ranks in ``links``."""
        check_size("FromAdjacency", len(self.links), n)

    def adjacent(self, n: int, rank: int) -> list[int]:
        """Return the given neighbors of ``rank``."""
        return list(self.links[rank])


class FromMatrix(Topology):
    """A custom mixing matrix ``W``, with ``x_i <- sum_j W[i, j] x_j``.

    Rows must sum to one. If columns do not, repeated mixing converges to the weighted mean with weights
    :meth:`stationary` instead of the plain mean. All self-weights must be positive and the graph strongly connected,
    which guarantees convergence. Rows may differ from one by 1e-6 and are divided by their sum, so that rounded values
    do not shrink the model.

    Args:
        entries: the rows of the matrix; row ``i`` has the weights of the messages that rank ``i`` receives.

    Raises:
        ValueError: a matrix that is not square, a negative or missing weight, a row that does not sum to one, a graph
            that is not strongly connected; from ``check``, a world size other than the number of rows.
    """

    def __init__(self, entries: list[list[float]]) -> None:
        self.entries = [[float(value) for value in row] for row in entries]
        self._check_entries()
        ranks = range(len(entries))
        self.directed = any((self.entries[i][j] > 0) != (self.entries[j][i] > 0) for i in ranks for j in range(i))

    def _check_entries(self) -> None:
        n = len(self.entries)
        if n == 0:
            raise RefusalError("FromMatrix(entries=[]): needs one row for each rank")
        for i, row in enumerate(self.entries):
            if len(row) != n:
                raise RefusalError(f"FromMatrix: row {i} has {len(row)} entries; a matrix of {n} rows needs {n}")
            for j, value in enumerate(row):
                if not 0 <= value < math.inf:
                    raise RefusalError(f"FromMatrix: entry ({i}, {j}) is {value:g}; weights must be finite, at least 0")
            if abs(math.fsum(row) - 1) > _TOLERANCE:
                raise RefusalError(f"FromMatrix: row {i} sums to {math.fsum(row):g}; every row must sum to 1")
            if row[i] == 0:
                raise RefusalError(f"FromMatrix: entry ({i}, {i}) is 0; self-weights must be positive")
        if not strongly_connected([[j for j, value in enumerate(row) if value > 0] for row in self.entries]):
            raise RefusalError(f"FromMatrix: the graph of {n} ranks must be strongly connected; add links")

    def check(self, n: int) -> None:
        """Raise ``ValueError`` unless ``n`` is the number of rows."""
        check_size("FromMatrix", len(self.entries), n)

    def row(self, n: int, rank: int, step: int = 0) -> dict[int, float]:
        """Return the positive entries of the given row, divided by their sum."""
        total = math.fsum(self.entries[rank])
        return {j: value / total for j, value in enumerate(self.entries[rank]) if value > 0}

    def receivers(self, n: int, rank: int, step: int = 0) -> list[int]:
        """Return the ranks with a positive entry in column ``rank``."""
        return [i for i in range(n) if i != rank and self.entries[i][rank] > 0]

    def is_mean(self, n: int) -> bool:
        """Return whether all entries are ``1/n`` (up to rounding)."""
        return bool((self.matrix(n) - 1.0 / n).abs().max() < 1e-12)

    def symmetric(self, n: int) -> bool:
        """Return whether the matrix equals its transpose up to 1e-6, the tolerance for row sums."""
        w = self.matrix(n)
        return bool((w - w.T).abs().max() <= _TOLERANCE)

    def doubly_stochastic(self, n: int) -> bool:
        """Return whether the columns sum to one up to 1e-6, the tolerance for row sums."""
        return bool((self.matrix(n).sum(0) - 1).abs().max() <= _TOLERANCE)

    def stationary(self, n: int) -> list[float]:
        """Return the left eigenvector of eigenvalue one, ``lambda W = lambda``, with sum one. It is unique and positive here."""
        if self.doubly_stochastic(n):
            return [1.0 / n] * n
        return stationary_weights(self.matrix(n))

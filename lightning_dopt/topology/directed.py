"""A custom directed graph, with weights that depend on the degrees of senders or receivers only."""

from __future__ import annotations

from typing import Literal

from lightning_dopt._utils.checks import check_choice
from lightning_dopt.errors import RefusalError
from lightning_dopt.topology._graph import GraphLike, check_size, links_of, stationary_weights, strongly_connected
from lightning_dopt.topology.base import Topology

Sharing = Literal["push", "pull"]
"""Weight rule of a directed graph; see :class:`Directed`."""

_EXACT = 1e-12


class Directed(Topology):
    """A custom directed graph with uniform weights per sender or per receiver.

    * ``"push"``: a rank splits its value evenly between itself and its ``out_i`` receivers,
      ``W[j, i] = 1 / (1 + out_i)``. Columns sum to one, rows in general do not. This preserves the sum but not
      consensus, so only push-sum can use it, which converges to the plain mean.
    * ``"pull"``: a rank computes the mean of its own value and those of the ``in_i`` ranks that send to it,
      ``W[i, j] = 1 / (1 + in_i)``. Rows sum to one, so consensus is preserved. Repeated mixing converges to the
      weighted mean with weights :meth:`stationary` (the Perron vector), which in general is not the plain mean.

    If all in-degrees and out-degrees are equal, both rules give the same doubly stochastic matrix.

    Source: push-sum, Kempe, Dobra and Gehrke, "Gossip-Based Computation of Aggregate Information" (2003).

    Args:
        links: the receivers of each rank, for example ``[[1], [2], [0]]`` for a ring of three.
        weights: ``"push"`` or ``"pull"``.

    Raises:
        ValueError: a link to a rank that does not exist or to itself, a link given twice, a graph that is not strongly
            connected; from ``check``, a world size other than the number of lists.
    """

    directed = True

    def __init__(self, links: list[list[int]], weights: Sharing = "push") -> None:
        check_choice("Directed", "weights", weights, ("push", "pull"))
        self.weights = weights
        self.links = [sorted(row) for row in links]
        self._check_links()

    @classmethod
    def from_networkx(cls, graph: GraphLike, weights: Sharing = "push") -> Directed:
        """Create the topology from a networkx graph, or any object with ``nodes``, ``edges`` and ``is_directed()``.

        An edge ``(u, v)`` is a link from ``u`` to ``v``, and also back if the graph is undirected. Ranks are the node
        numbers if the nodes are 0 to n - 1, otherwise the positions in ``graph.nodes``. Loops, repeated edges and edge
        weights are ignored.

        Raises:
            ValueError: as the constructor, or the graph has no nodes.
        """
        return cls(links_of("Directed", graph), weights)

    def _check_links(self) -> None:
        n = len(self.links)
        if n == 0:
            raise RefusalError("Directed(links=[]): needs one list for each rank")
        for i, row in enumerate(self.links):
            for j in row:
                if isinstance(j, bool) or not isinstance(j, int) or not 0 <= j < n or j == i:
                    raise RefusalError(f"Directed: rank {i} sends to {j!r}; must be another rank in 0..{n - 1}")
                if row.count(j) > 1:
                    raise RefusalError(f"Directed: rank {i} lists rank {j} more than once")
        if not strongly_connected(self.links):
            raise RefusalError(f"Directed: the graph of {n} ranks must be strongly connected; add links")

    def check(self, n: int) -> None:
        """Raise ``ValueError`` unless ``n`` is the number of ranks in ``links``."""
        check_size("Directed", len(self.links), n)

    def row(self, n: int, rank: int, step: int = 0) -> dict[int, float]:
        """Return the weights of ``rank`` itself and of the ranks that send to it."""
        sources = [rank, *(i for i in range(n) if rank in self.links[i])]
        if self.weights == "pull":
            return dict.fromkeys(sources, 1.0 / len(sources))
        return {i: 1.0 / (1 + len(self.links[i])) for i in sources}

    def receivers(self, n: int, rank: int, step: int = 0) -> list[int]:
        """Return the given receivers of ``rank``."""
        return list(self.links[rank])

    def is_mean(self, n: int) -> bool:
        """Return whether each rank sends to all others."""
        return all(len(row) == n - 1 for row in self.links)

    def symmetric(self, n: int) -> bool:
        """Return whether the matrix is symmetric."""
        w = self.matrix(n)
        return bool((w - w.T).abs().max() <= _EXACT)

    def row_stochastic(self, n: int) -> bool:
        """Return whether rows sum to one: always with ``"pull"``."""
        return self.weights == "pull" or bool((self.matrix(n).sum(1) - 1).abs().max() <= _EXACT)

    def column_stochastic(self, n: int) -> bool:
        """Return whether columns sum to one: always with ``"push"``."""
        return self.weights == "push" or bool((self.matrix(n).sum(0) - 1).abs().max() <= _EXACT)

    def doubly_stochastic(self, n: int) -> bool:
        """Return whether rows and columns sum to one."""
        return self.row_stochastic(n) and self.column_stochastic(n)

    def stationary(self, n: int) -> list[float]:
        """Return ``1/n`` for each rank with ``"push"`` (the limit of push-sum), the Perron vector with ``"pull"``."""
        return [1.0 / n] * n if self.column_stochastic(n) else stationary_weights(self.matrix(n))

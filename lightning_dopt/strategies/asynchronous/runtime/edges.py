"""Edges of a graph, and matchings that schedule pairwise exchanges."""

from __future__ import annotations

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt._utils.random import key
from lightning_dopt.errors import RefusalError
from lightning_dopt.topology._graph import reachable
from lightning_dopt.topology.base import Topology


def edges(topology: Topology, n: int) -> list[tuple[int, int]]:
    """Return the edges ``(i, j)`` with ``i < j``, in ascending order.

    Raises:
        ValueError: a graph that is directed, time-varying or not connected, or does not exist for ``n`` ranks.
    """
    topology.check(n)
    name = repr(topology)
    if topology.directed or topology.period(n) != 1:
        raise RefusalError(f"edges(topology={name}): must be a fixed undirected graph, such as Ring()")
    links = [topology.neighbors(n, i) for i in range(n)]
    if missing := set(range(n)) - reachable(links):
        raise RefusalError(f"edges(topology={name}): rank {min(missing)} of {n} cannot be reached from rank 0")
    return [(i, j) for i in range(n) for j in links[i] if i < j]


def edge_rate(pairs: int, n: int, rate: float) -> float:
    """Return the exchanges per unit of time of each of ``pairs`` edges, for ``rate`` exchanges per node on average."""
    return rate * n / (2 * pairs)


class Matchings:
    """Infinite sequence of matchings, the same on all ranks: at index ``k`` each rank has at most one partner.

    The edges are divided into ``colours`` matchings (greedy edge coloring, in ascending order). Each period of ``colours``
    indexes uses every matching once, in a random order that depends on the seed and the period. So all edges are used equally
    often, and ranks agree without communication.

    Args:
        topology: A fixed undirected graph.
        n: Number of ranks.
        seed: Seed of the order.

    Raises:
        ValueError: see :func:`edges`; a negative seed.
    """

    def __init__(self, topology: Topology, n: int, seed: int = 0) -> None:
        self.n, self.seed = n, check_int("Matchings", "seed", seed, 0)
        self.pairs = edges(topology, n)
        self._partners: list[dict[int, int]] = []
        for i, j in self.pairs:
            free = next((c for c in self._partners if i not in c and j not in c), None)
            if free is None:
                free = {}
                self._partners.append(free)
            free |= {i: j, j: i}

    @property
    def colours(self) -> int:
        """Number of matchings that together contain each edge once."""
        return len(self._partners)

    def partner(self, rank: int, index: int) -> int | None:
        """Return the partner of ``rank`` at ``index``, or ``None``."""
        if not self._partners:
            return None
        stretch, place = divmod(index, self.colours)
        order = sorted(range(self.colours), key=lambda c: key(self.seed, stretch, c))
        return self._partners[order[place]].get(rank)

    def neighbors(self, rank: int) -> list[int]:
        """Return all partners of ``rank``, in ascending order."""
        return sorted(c[rank] for c in self._partners if rank in c)

    def indexes_per_gradient(self, rate: float) -> float:
        """Return the indexes per gradient that give ``rate`` exchanges per gradient, averaged over the ranks.

        This is more than ``rate`` if some ranks have no partner at some indexes.
        """
        check_float("Matchings.indexes_per_gradient", "rate", rate, 0.0, open_low=True)
        return edge_rate(len(self.pairs), self.n, rate) * self.colours if self.pairs else rate

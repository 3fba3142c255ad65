"""Random subsets of the links of another topology."""

from __future__ import annotations

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt.errors import RefusalError
from lightning_dopt.topology._graph import random_bits
from lightning_dopt.topology.base import Topology


class Thinned(Topology):
    """Uses each link of an undirected topology with probability ``p`` in each round, independently.

    The weight of an unused link is added to the self-weights of both ends, so each round preserves the mean exactly.
    The draw depends only on ``(seed, step, link)``, so it is the same on both ends. ``Thinned(RandomPairs(), 0.2)`` is
    the sparse gossip of training with a single merging: in each round about a fifth of the ranks average with one
    random other.

    Args:
        topology: The topology, with symmetric weights.
        p: Probability that a link is used, in (0, 1].
        seed: Selects the draws, at least 0.

    Raises:
        ValueError: an argument out of range; from ``check``, a topology without symmetric weights.

    Source: Boyd, Ghosh, Prabhakar, Shah, "Randomized Gossip Algorithms" (2006), for the model.
    """

    def __init__(self, topology: Topology, p: float, seed: int = 0) -> None:
        if not isinstance(topology, Topology):
            raise RefusalError(f"Thinned(topology={topology!r}): must be a topology such as Ring()")
        self.topology = topology
        self.p = check_float("Thinned", "p", p, 0.0, 1.0, open_low=True)
        self.seed = check_int("Thinned", "seed", seed, 0)

    def check(self, n: int) -> None:
        """Raise ``ValueError`` unless the inner topology supports ``n`` ranks with symmetric weights."""
        self.topology.check(n)
        if not self.topology.symmetric(n):
            raise RefusalError(
                f"{self!r}: needs symmetric weights, which {self.topology!r} does not have with {n} ranks"
            )

    def period(self, n: int) -> int | None:
        """``None``, or the period of the inner topology if all links are always used."""
        return self.topology.period(n) if self.p == 1.0 or n == 1 else None

    def row(self, n: int, rank: int, step: int = 0) -> dict[int, float]:
        """The inner row, with the weights of unused links added to the self-weight."""
        row = self.topology.row(n, rank, step)
        unused = [j for j in row if j != rank and not self._used(rank, j, step)]
        for j in unused:
            row[rank] = row.get(rank, 0.0) + row.pop(j)
        return row

    def _used(self, i: int, j: int, step: int) -> bool:
        return random_bits(self.seed, step, min(i, j), max(i, j)) < self.p * 2.0**64

    def max_degree(self, n: int) -> int:
        """The largest degree of the inner topology."""
        return self.topology.max_degree(n)

    def is_mean(self, n: int) -> bool:
        """Return whether each round is the exact mean."""
        return n == 1 or (self.p == 1.0 and self.topology.is_mean(n))

"""Matchings that change in each round: a rank averages with at most one partner."""

from __future__ import annotations

from abc import abstractmethod
from functools import lru_cache

from lightning_dopt._utils.checks import check_int
from lightning_dopt.errors import RefusalError
from lightning_dopt.topology._graph import log2_ceil, matching, random_bits, shuffled
from lightning_dopt.topology.base import Topology
from lightning_dopt.topology.static import check_power_of_two
from lightning_dopt.topology.weights import UndirectedGraph, edges_of


class _Matching(Topology):
    """Disjoint pairs that average with weights 1/2. A rank without a partner keeps its value.

    Every matrix is symmetric, doubly stochastic and a projection (``W @ W == W``).
    """

    @abstractmethod
    def partner(self, n: int, rank: int, step: int) -> int:
        """The rank that ``rank`` averages with in round ``step``; ``rank`` itself without a partner."""

    def row(self, n: int, rank: int, step: int = 0) -> dict[int, float]:
        """Weights 1/2 for ``rank`` and its partner; weight 1 for ``rank`` without a partner."""
        partner = self.partner(n, rank, step)
        return {rank: 1.0} if partner == rank else {rank: 0.5, partner: 0.5}

    def max_degree(self, n: int) -> int:
        """At most one partner."""
        return min(1, n - 1)

    def is_mean(self, n: int) -> bool:
        """Return whether there are at most two ranks."""
        return n <= 2


class OnePeerHypercube(_Matching):
    """In round ``t`` the partner of ``i`` differs in binary digit ``t mod log2(n)``; a full period is the exact mean.

    The symmetric version of :class:`OnePeerExponential`, with the same cost and period, for methods that need a symmetric matrix.

    Raises:
        ValueError: from ``check``, a world size that is not a power of two.
    """

    def check(self, n: int) -> None:
        """Raise ``ValueError`` if ``n`` is not a power of two."""
        super().check(n)
        check_power_of_two("OnePeerHypercube", n)

    def period(self, n: int) -> int:
        """``log2 n``, at least 1."""
        return max(1, log2_ceil(n))

    def partner(self, n: int, rank: int, step: int) -> int:
        """``rank`` with one binary digit flipped."""
        return rank ^ (1 << (step % self.period(n))) if n > 1 else rank


class RandomPairs(_Matching):
    """A new uniformly random matching in each round. With an odd world size one random rank has no partner.

    The draw depends only on ``(seed, step)``, so it is the same on all ranks and after a resume. For even ``n`` the
    distance of the expected matrix from the exact mean is ``(n - 2) / (2 (n - 1))``, less than one half. The model is
    randomized gossip (Boyd et al., 2006) with all pairs of a matching active at once.

    Args:
        seed: selects the sequence of matchings, at least 0.

    Raises:
        ValueError: a negative or non-integer seed.
    """

    group_size = 2

    def __init__(self, seed: int = 0) -> None:
        self.seed = check_int("RandomPairs", "seed", seed, 0)

    def period(self, n: int) -> int | None:
        """``None``, or 1 if there is only one matching."""
        return 1 if n <= 2 else None

    def partner(self, n: int, rank: int, step: int) -> int:
        """The partner in the random matching of this round."""
        return _random_matching(self.seed, n, step)[rank]


class RoundRobin(_Matching):
    """A round-robin schedule (circle method): in ``n - 1`` rounds (``n`` if odd) each pair of ranks averages once.

    For even ``n`` each round is a perfect matching; for odd ``n`` each rank has no partner in one round per period. All
    ranks use the same fixed order, which avoids deadlocks.
    """

    def period(self, n: int) -> int:
        """``n - 1`` for even ``n``, ``n`` for odd ``n``."""
        return n - 1 + n % 2

    def partner(self, n: int, rank: int, step: int) -> int:
        """The partner of ``rank``: except for the last rank, pairs satisfy ``i + j = 2 step`` modulo the period."""
        circle = self.period(n)
        fixed = circle  # the last of an even number of positions; empty if n is odd
        if rank == fixed:
            return step % circle
        partner = (2 * step - rank) % circle
        if partner != rank:
            return partner
        return fixed if fixed < n else rank


class AlternatingRing(_Matching):
    """A ring with alternating links: rank ``2k`` averages with ``2k + 1``, then ``2k + 1`` with ``2k + 2``.

    A rank sends two messages in two rounds, while it sends four with :class:`Ring`, at a similar rate per message.

    Raises:
        ValueError: from ``check``, an odd world size other than 1.
    """

    def check(self, n: int) -> None:
        """Raise ``ValueError`` if ``n`` is odd and not 1."""
        super().check(n)
        check_even("AlternatingRing", n)

    def period(self, n: int) -> int:
        """2, or 1 if both rounds are the same."""
        return 1 if n <= 2 else 2

    def partner(self, n: int, rank: int, step: int) -> int:
        """The next and the previous rank in turn."""
        return (rank + (1 if (rank + step) % 2 == 0 else -1)) % n


class BipartiteExponential(_Matching):
    """Odd ranks average with even ranks at the distances 1, 3, 5, 9, 17, ... (1, then 1 plus a power of two) in turn.

    A perfect matching in each round. All links connect an odd and an even rank. In asynchronous pairwise averaging odd
    ranks start exchanges and even ranks answer, which avoids deadlocks.

    Source: Lian et al., "Asynchronous Decentralized Parallel Stochastic Gradient Descent" (2018); offsets: Assran et
    al., "Stochastic Gradient Push for Distributed Deep Learning" (2019).

    Raises:
        ValueError: from ``check``, an odd world size other than 1.
    """

    def check(self, n: int) -> None:
        """Raise ``ValueError`` if ``n`` is odd and not 1."""
        super().check(n)
        check_even("BipartiteExponential", n)

    def period(self, n: int) -> int:
        """The number of distances below ``n``, at least 1."""
        return 1 if n <= 2 else (n - 2).bit_length()

    def partner(self, n: int, rank: int, step: int) -> int:
        """The rank at the distance of the round, added for odd ranks and subtracted for even ones."""
        turn = step % self.period(n)
        distance = 1 if turn == 0 else 1 + (1 << turn)
        return (rank + (distance if rank % 2 else -distance)) % n


class MatchingsOf(_Matching):
    """A new random matching of the links of a fixed graph in each round.

    Links are visited in a random order, which depends on ``(seed, step)``, and selected if both ends are free. So no
    link remains with two free ends. This is :class:`RandomPairs` for networks without links between all ranks.

    Args:
        graph: the existing links, such as ``Torus()``; its weights are ignored.
        seed: selects the sequence of matchings, at least 0.

    Raises:
        ValueError: ``graph`` is not an undirected graph, a negative or non-integer seed; from ``check``, a world size
            that the graph does not support.
    """

    def __init__(self, graph: UndirectedGraph, seed: int = 0) -> None:
        if not isinstance(graph, UndirectedGraph):
            raise RefusalError(f"MatchingsOf(graph={graph!r}): must be an undirected graph such as Torus()")
        self.graph = graph
        self.seed = check_int("MatchingsOf", "seed", seed, 0)

    def check(self, n: int) -> None:
        """Raise ``ValueError`` if the graph does not support ``n`` ranks."""
        self.graph.check(n)

    def period(self, n: int) -> int | None:
        """``None``, or 1 if there is only one matching."""
        return 1 if n <= 2 else None

    def partner(self, n: int, rank: int, step: int) -> int:
        """The partner in the random matching of this round."""
        return _matching_of(self.graph, self.seed, n, step)[rank]


def check_even(owner: str, n: int) -> None:
    """Raise ``ValueError`` if ``n`` is odd and not 1; ``owner`` is the class named in the message."""
    if n > 1 and n % 2:
        raise RefusalError(f"{owner}(n={n}): the world size must be even; RoundRobin() supports any")


@lru_cache(maxsize=256)
def _matching_of(graph: UndirectedGraph, seed: int, n: int, step: int) -> tuple[int, ...]:
    """Return the partner of each rank: visit links in the order of random keys and select those with two free ends."""
    return matching(n, sorted(edges_of(graph, n), key=lambda ends: (random_bits(seed, step, *ends), ends)))


@lru_cache(maxsize=256)
def _random_matching(seed: int, n: int, step: int) -> tuple[int, ...]:
    """Return the partner of each rank: order ranks by random keys and pair consecutive ones."""
    order = shuffled(n, seed, step)
    return matching(n, zip(order[0::2], order[1::2], strict=False))

"""Directed graphs that change in each round."""

from __future__ import annotations

import math
from functools import lru_cache

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt.errors import RefusalError
from lightning_dopt.topology._graph import log2_ceil, random_bits, uniform
from lightning_dopt.topology.base import Topology

_EXACT = 1e-12
_Rows = tuple[dict[int, float], ...]


class RandomPull(Topology):
    """In each round a rank averages, with probability ``p``, with one random other rank, with weights 1/2.

    Several ranks may receive from the same one. Rows sum to one but columns do not: a round preserves consensus
    exactly, but the plain mean only in expectation. So :meth:`stationary` (``1/n`` each) are the weights of the
    expected mean, and a single run ends near it. Use :class:`RandomPairs` if the mean must be exact. The draws depend
    only on ``(seed, step, rank)``.

    Args:
        p: probability that a rank pulls in a round, in (0, 1].
        seed: selects the sequence, at least 0.

    Raises:
        ValueError: an argument outside its range.
    """

    directed = True

    def __init__(self, p: float = 0.2, seed: int = 0) -> None:
        self.p = check_float("RandomPull", "p", p, 0.0, 1.0, open_low=True)
        self.seed = check_int("RandomPull", "seed", seed, 0)

    def period(self, n: int) -> int | None:
        """``None``, or 1 if all rounds are the same."""
        return 1 if self.is_mean(n) else None

    def source(self, n: int, rank: int, step: int) -> int:
        """Return the rank that ``rank`` receives from in round ``step``; ``rank`` itself if there is none."""
        if n == 1 or random_bits(self.seed, step, rank, 0) >= self.p * 2.0**64:
            return rank
        return (rank + 1 + uniform(n - 1, self.seed, step, rank, 1)) % n

    def row(self, n: int, rank: int, step: int = 0) -> dict[int, float]:
        """Weights 1/2 for ``rank`` and its source; weight 1 for ``rank`` without a source."""
        source = self.source(n, rank, step)
        return {rank: 1.0} if source == rank else {rank: 0.5, source: 0.5}

    def receivers(self, n: int, rank: int, step: int = 0) -> list[int]:
        """The ranks with source ``rank``, computed in time proportional to ``n``."""
        return [i for i in range(n) if i != rank and self.source(n, i, step) == rank]

    def max_degree(self, n: int) -> int:
        """At most one source."""
        return min(1, n - 1)

    def is_mean(self, n: int) -> bool:
        """Return whether there are at most two ranks, and both always average."""
        return n == 1 or (n == 2 and self.p == 1)

    def symmetric(self, n: int) -> bool:
        """Return whether each round is the plain mean."""
        return self.is_mean(n)

    def doubly_stochastic(self, n: int) -> bool:
        """Return whether each round is the plain mean."""
        return self.is_mean(n)


class _Sends(Topology):
    """Each rank sends half of its value to at most one other rank: columns sum to one, but rows may not."""

    directed = True

    def target(self, n: int, rank: int, step: int) -> int:
        """The rank that ``rank`` sends to in round ``step``; ``rank`` itself if there is none."""
        raise NotImplementedError

    def row(self, n: int, rank: int, step: int = 0) -> dict[int, float]:
        """Weights 1/2 for ranks that send to ``rank``; self-weight 1/2 if ``rank`` sends, otherwise 1."""
        return dict(_rows(self, n, step % (self.period(n) or 1))[rank])

    def receivers(self, n: int, rank: int, step: int = 0) -> list[int]:
        """The rank that ``rank`` sends to, if any."""
        target = self.target(n, rank, step)
        return [] if target == rank else [target]

    def is_mean(self, n: int) -> bool:
        """Return whether there are at most two ranks."""
        return n <= 2

    def symmetric(self, n: int) -> bool:
        """Return whether ranks always exchange in pairs."""
        steps = range(self.period(n) or 1)
        return all(self.target(n, self.target(n, i, step), step) == i for step in steps for i in range(n))

    def row_stochastic(self, n: int) -> bool:
        """Return whether rows sum to one: in each round a rank receives from as many ranks as it sends to."""
        steps = range(self.period(n) or 1)
        return all(abs(sum(row.values()) - 1) < _EXACT for step in steps for row in _rows(self, n, step))

    def column_stochastic(self, n: int) -> bool:
        """Return ``True``."""
        return True

    def doubly_stochastic(self, n: int) -> bool:
        """Return whether rows also sum to one."""
        return self.row_stochastic(n)


class CycleThrough(_Sends):
    """A static graph with one receiver per round: in round ``t`` each rank sends to its ``t``-th receiver.

    The receivers of rank ``i`` are ordered by ``(j - i) mod n`` and used in turn, with weight 1/2. In graphs that look
    the same from each rank (ring, exponential graphs), each rank receives from one other and the matrices are doubly
    stochastic. In others (torus, hypercube) a rank may receive from two ranks and another from none. Then only columns
    sum to one and push-sum is needed, see :meth:`row_stochastic`.

    Args:
        graph: a static graph with equal out-degrees; its weights are ignored.

    Raises:
        ValueError: ``graph`` is not a topology; from ``check``, a graph that changes over time or has different degrees.
    """

    def __init__(self, graph: Topology) -> None:
        if not isinstance(graph, Topology):
            raise RefusalError(f"CycleThrough(graph={graph!r}): must be a static topology such as Exponential()")
        self.graph = graph

    def check(self, n: int) -> None:
        """Raise ``ValueError`` if the graph does not support ``n`` ranks, changes over time or has different degrees."""
        self.graph.check(n)
        if self.graph.period(n) != 1:
            raise RefusalError(f"CycleThrough(graph={self.graph!r}): the graph must be static")
        degrees = sorted({len(self.graph.receivers(n, rank)) for rank in range(n)})
        if len(degrees) > 1:
            raise RefusalError(
                f"CycleThrough(graph={self.graph!r}): out-degrees are between {degrees[0]} and {degrees[-1]} with "
                f"{n} ranks; they must be equal, as on a ring or torus; MatchingsOf supports any undirected graph"
            )

    def period(self, n: int) -> int:
        """The out-degree, at least 1."""
        return max(1, len(self.graph.receivers(n, 0)))

    def target(self, n: int, rank: int, step: int) -> int:
        """The current receiver of ``rank``."""
        clockwise = sorted(self.graph.receivers(n, rank), key=lambda j: (j - rank) % n)
        return clockwise[step % len(clockwise)] if clockwise else rank


class InnerOuter(_Sends):
    """Machines with ``local`` ranks each: one rank per machine sends to another machine, the others within their machine.

    In round ``t`` rank ``t mod local`` of each machine sends to the corresponding rank of the machine at distance
    ``2**(t // local mod tau)``. The others form a circle and send to the rank at distance ``2**(t mod tau')``. Each
    rank has one receiver, weights are 1/2 and matrices doubly stochastic. Only one message per machine and round is
    sent between machines, while :class:`OnePeerExponential` sends up to ``local``.

    Source: the inner-outer dynamic graphs of Ying et al., "BlueFog: Make Decentralized Algorithms Practical For
    Optimization and Deep Learning" (2021).

    Args:
        local: ranks per machine, 1 or at least 3 (with two, the other rank would have no receiver); consecutive ranks
            share a machine.

    Raises:
        ValueError: an argument outside its range; from ``check``, a world size that ``local`` does not divide.
    """

    def __init__(self, local: int) -> None:
        self.local = check_int("InnerOuter", "local", local, 1)
        if local == 2:
            raise RefusalError(
                "InnerOuter(local=2): must be 1 or at least 3; with two ranks per machine use Hierarchical"
            )

    def check(self, n: int) -> None:
        """Raise ``ValueError`` if ``local`` does not divide ``n``."""
        super().check(n)
        if n % self.local:
            raise RefusalError(f"InnerOuter(local={self.local}): must divide the world size {n}")

    def period(self, n: int) -> int:
        """The number of rounds after which senders and distances repeat."""
        if n == self.local:
            return max(1, log2_ceil(n))
        return math.lcm(self.local * _distances(n // self.local), _distances(self.local - 1))

    def target(self, n: int, rank: int, step: int) -> int:
        """The receiver: on another machine for one rank per machine, on the same machine for the others."""
        size, machines = self.local, n // self.local
        machine, place = divmod(rank, size)
        if machines == 1:
            return (rank + (1 << step % _distances(n))) % n
        sender, turn = step % size, step // size
        if place == sender:
            return (machine + (1 << turn % _distances(machines))) % machines * size + place
        seat = ((place - sender - 1) % size + (1 << step % _distances(size - 1))) % (size - 1)
        return machine * size + (sender + 1 + seat) % size


def _distances(n: int) -> int:
    """The number of powers of two below ``n``, at least one."""
    return max(1, log2_ceil(n))


@lru_cache(maxsize=256)
def _rows(topology: _Sends, n: int, step: int) -> _Rows:
    """Return the rows of all ranks in one round."""
    rows: list[dict[int, float]] = [{i: 1.0} for i in range(n)]
    for i in range(n):
        target = topology.target(n, i, step)
        if target != i:
            rows[i][i] -= 0.5
            rows[target][i] = 0.5
    return tuple(rows)

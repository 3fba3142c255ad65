"""EquiTopo: graphs with random offsets and a consensus rate that does not depend on the world size."""

from __future__ import annotations

import math
from collections import Counter
from functools import lru_cache

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt.errors import RefusalError
from lightning_dopt.topology._graph import log2_ceil, matching, uniform
from lightning_dopt.topology.base import Topology

_DRAWS = 200


class _EquiStatic(Topology):
    """A static graph with ``peers`` random offsets."""

    def __init__(self, peers: int | None = None, seed: int = 0) -> None:
        owner = type(self).__name__
        self.peers = None if peers is None else check_int(owner, "peers", peers, 1)
        self.seed = check_int(owner, "seed", seed, 0)

    @staticmethod
    def peers_for(n: int, rate: float, failure: float = 0.1) -> int:
        """Return the number of offsets for a consensus rate below ``rate`` with a probability of at least ``1 - failure``.

        ``ceil(8 ln(2 n / failure) / (3 rate**2))``, a bound that is not tight for small ``n``.

        Raises:
            ValueError: an argument outside its range.
        """
        check_int("peers_for", "n", n, 1)
        check_float("peers_for", "rate", rate, 0.0, 1.0, open_low=True, open_high=True)
        check_float("peers_for", "failure", failure, 0.0, 1.0, open_low=True, open_high=True)
        return math.ceil(8 * math.log(2 * n / failure) / (3 * rate**2))

    def check(self, n: int) -> None:
        """Raise ``ValueError`` if there is no connected graph of ``n`` ranks in 200 draws."""
        super().check(n)
        self.offsets(n)

    def offsets(self, n: int) -> Counter[int]:
        """Return the offsets, with the number of times that each was drawn."""
        return Counter(_offsets(type(self).__name__, self.peers or max(1, log2_ceil(n)), self.seed, n))

    def is_mean(self, n: int) -> bool:
        """Return whether all weights are ``1/n``: with at most two ranks, or if all offsets were drawn equally often."""
        return all(abs(weight - 1.0 / n) < 1e-12 for weight in self.row(n, 0).values()) and len(self.row(n, 0)) == n


class DEquiStatic(_EquiStatic):
    """A static directed graph with random offsets: rank ``i`` receives from ``i - u`` for ``peers`` random offsets ``u``.

    Offsets are drawn with replacement from ``1..n-1``. ``W`` is the mean over the offsets of matrices with ``1/n`` on
    the diagonal and ``(n - 1)/n`` at the offset. So ``W`` is the exact mean in expectation, and the consensus rate
    depends on ``peers`` but hardly on ``n``. Doubly stochastic, not symmetric. Draws are repeated until the graph is
    connected, that is, until the offsets and ``n`` have no common divisor.

    Source: Song et al., "Communication-Efficient Topologies for Decentralized Learning with O(1) Consensus Rate" (2022).

    Args:
        peers: number of offsets, at least 1; by default ``ceil(log2 n)``, as in :class:`Exponential`. :meth:`peers_for`
            returns the number for a given consensus rate.
        seed: selects the graph, at least 0.

    Raises:
        ValueError: an argument outside its range; from ``check``, no connected graph in 200 draws.
    """

    directed = True

    def row(self, n: int, rank: int, step: int = 0) -> dict[int, float]:
        """``1/n`` for ``rank`` itself; the other ranks have weights proportional to the count of their offset."""
        offsets = self.offsets(n)
        unit = (n - 1) / (n * max(1, sum(offsets.values())))
        return {rank: 1.0 / n} | {(rank - u) % n: count * unit for u, count in offsets.items()}

    def receivers(self, n: int, rank: int, step: int = 0) -> list[int]:
        """``rank`` plus each offset, modulo ``n``, ascending."""
        return sorted((rank + u) % n for u in self.offsets(n))

    def max_degree(self, n: int) -> int:
        """The number of different offsets."""
        return len(self.offsets(n))

    def symmetric(self, n: int) -> bool:
        """Return whether each offset ``u`` was drawn as often as ``n - u``."""
        offsets = self.offsets(n)
        return all(offsets.get(n - u, 0) == count for u, count in offsets.items())


class UEquiStatic(_EquiStatic):
    """The undirected version of :class:`DEquiStatic`: ``(W + W') / 2`` of its matrix, with up to twice as many neighbors.

    Source: Song et al., "Communication-Efficient Topologies for Decentralized Learning with O(1) Consensus Rate" (2022).

    Args:
        peers: number of offsets, at least 1; by default ``ceil(log2 n)``. Each is used in both directions.
        seed: selects the graph, at least 0.

    Raises:
        ValueError: an argument outside its range; from ``check``, no connected graph in 200 draws.
    """

    def row(self, n: int, rank: int, step: int = 0) -> dict[int, float]:
        """``1/n`` for ``rank`` itself; the ranks at the offsets in both directions share the rest."""
        offsets = self.offsets(n)
        unit = (n - 1) / (2 * n * max(1, sum(offsets.values())))
        row = {rank: 1.0 / n}
        for j in [(rank + sign * u) % n for u in offsets.elements() for sign in (1, -1)]:
            row[j] = row.get(j, 0.0) + unit
        return row

    def max_degree(self, n: int) -> int:
        """The number of different offsets, in both directions."""
        return len({o for u in self.offsets(n) for o in (u, n - u)})


class _EquiDyn(Topology):
    """A graph with one random offset per round."""

    def __init__(self, eta: float = 0.5, seed: int = 0, peers: int | None = None) -> None:
        owner = type(self).__name__
        self.eta = check_float(owner, "eta", eta, 0.0, 1.0, open_low=True)
        self.seed = check_int(owner, "seed", seed, 0)
        self.peers = None if peers is None else check_int(owner, "peers", peers, 1)

    def check(self, n: int) -> None:
        """Raise ``ValueError`` if there is no connected graph of ``n`` ranks in 200 draws of the list of offsets."""
        super().check(n)
        if self.peers is not None:
            _offsets(type(self).__name__, self.peers, self.seed, n)

    def period(self, n: int) -> int | None:
        """``None``, or 1 if there is only one possible offset."""
        return 1 if len(self._choices(n)) <= 1 else None

    def offset(self, n: int, step: int) -> int:
        """Return the offset of round ``step``, in ``1..n-1`` (0 for a single rank)."""
        choices = self._choices(n)
        return choices[uniform(len(choices), self.seed, step)] if choices else 0

    def _choices(self, n: int) -> list[int]:
        if self.peers is None:
            return list(range(1, n))
        return sorted(_offsets(type(self).__name__, self.peers, self.seed, n))

    def max_degree(self, n: int) -> int:
        """At most one neighbor."""
        return min(1, n - 1)

    def is_mean(self, n: int) -> bool:
        """Return whether there is one rank, or two with ``eta = 1``."""
        return n == 1 or (n == 2 and self.eta == 1)


class ODEquiDyn(_EquiDyn):
    """A directed graph with one random offset ``u`` per round: ``W(t) = (1 - eta) I + eta A_u``.

    ``A_u`` has ``1/n`` on the diagonal and ``(n - 1)/n`` for rank ``i - u``. Doubly stochastic. The draw depends only
    on ``(seed, step)``. With offsets from all of ``1..n-1`` the expected squared contraction of a round is
    ``1/2 - 1/(2n)`` at ``eta = 1/2`` but ``1 - 2/n`` at ``eta = 1``, so ``eta`` should not be much larger than one
    half.

    Source: Song et al., "Communication-Efficient Topologies for Decentralized Learning with O(1) Consensus Rate" (2022).

    Args:
        eta: weight of ``A_u``, in (0, 1].
        seed: selects the offsets, at least 0.
        peers: use only the offsets of :class:`DEquiStatic` with this option; by default all offsets.

    Raises:
        ValueError: an argument outside its range; from ``check``, no connected graph in 200 draws.
    """

    directed = True

    def row(self, n: int, rank: int, step: int = 0) -> dict[int, float]:
        """The self-weight and the weight of the rank at the offset of the round."""
        if n == 1:
            return {rank: 1.0}
        peer = self.eta * (n - 1) / n
        return {rank: 1.0 - peer, (rank - self.offset(n, step)) % n: peer}

    def receivers(self, n: int, rank: int, step: int = 0) -> list[int]:
        """The rank at the offset of the round, in the other direction."""
        return [(rank + self.offset(n, step)) % n] if n > 1 else []

    def symmetric(self, n: int) -> bool:
        """Return whether all possible offsets are ``n / 2``."""
        return all(2 * u == n for u in self._choices(n))


class OUEquiDyn(_EquiDyn):
    """An undirected graph with one random offset per round: a matching of ranks at this offset.

    The offset ``u`` and a start depend on ``(seed, step)``. Beginning at the start, ranks ``i`` are visited in circular
    order, and ``i`` and ``i + u`` become partners if both are free. Partners exchange with weight ``eta (n - 1)/n``,
    other ranks keep their values. Symmetric and doubly stochastic.

    Source: Song et al., "Communication-Efficient Topologies for Decentralized Learning with O(1) Consensus Rate" (2022).

    Args:
        eta: weight of the exchange, in (0, 1]; values near one half are best, see :class:`ODEquiDyn`.
        seed: selects the offsets, at least 0.
        peers: use only this number of random offsets; by default all offsets.

    Raises:
        ValueError: an argument outside its range; from ``check``, no connected graph in 200 draws.
    """

    def period(self, n: int) -> int | None:
        """``None``, or 1 if there is only one pair."""
        return 1 if n <= 2 else None

    def row(self, n: int, rank: int, step: int = 0) -> dict[int, float]:
        """The self-weight and the weight of the partner, if there is one."""
        start = uniform(n, self.seed, step, 1)
        partner = _matched(n, self.offset(n, step), start)[rank]
        peer = self.eta * (n - 1) / n
        return {rank: 1.0} if partner == rank else {rank: 1.0 - peer, partner: peer}


@lru_cache(maxsize=256)
def _matched(n: int, offset: int, start: int) -> tuple[int, ...]:
    """Return the partner of each rank; the rank itself if there is none."""
    return matching(n, ((i % n, (i + offset) % n) for i in range(start, start + n)))


@lru_cache(maxsize=64)
def _offsets(owner: str, peers: int, seed: int, n: int) -> Counter[int]:
    """Draw ``peers`` offsets with replacement, again if the graph is not connected (they have a common divisor with ``n``)."""
    if n == 1:
        return Counter()
    for attempt in range(_DRAWS):
        drawn = Counter(1 + uniform(n - 1, seed, attempt, k) for k in range(peers))
        if math.gcd(n, *drawn) == 1:
            return drawn
    raise RefusalError(f"{owner}(peers={peers}): no connected graph of {n} ranks in {_DRAWS} draws; use more peers")

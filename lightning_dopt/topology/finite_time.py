"""Graphs with finite-time consensus: a sequence of rounds gives the exact mean."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache

from lightning_dopt._utils.checks import check_int
from lightning_dopt.errors import RefusalError
from lightning_dopt.topology.base import Topology
from lightning_dopt.topology.lattice import check_dims, check_sides, sides

_Edges = dict[tuple[int, int], float]
"""The weights of the links of a round, by their ends (lower rank first)."""


class _Rounds(Topology):
    """A repeated sequence of symmetric rounds, given by their links. The self-weight is one minus the other weights."""

    def edges(self, n: int) -> tuple[_Edges, ...]:
        """Return the links of each round of a period."""
        raise NotImplementedError

    def period(self, n: int) -> int:
        """The number of rounds to the exact mean, at least 1."""
        return max(1, len(self.edges(n)))

    def row(self, n: int, rank: int, step: int = 0) -> dict[int, float]:
        """The weights of the links of ``rank`` in the round, and its self-weight."""
        rows = _rows(self, n)
        return dict(rows[step % len(rows)][rank])

    def max_degree(self, n: int) -> int:
        """The largest number of partners of a rank in a round."""
        return max(len(row) - 1 for rows in _rows(self, n) for row in rows)

    def is_mean(self, n: int) -> bool:
        """Return whether one round gives the exact mean."""
        return self.period(n) == 1


class HyperHypercube(_Rounds):
    """A hypercube with sides of different lengths: the exact mean after one round per side, in groups of at most ``k + 1``.

    ``n`` is factorized into factors of at most ``k + 1`` (the largest are chosen first, then sorted). In this mixed
    radix a rank has one digit per factor. In round ``l`` the ranks that differ only in digit ``l`` average. Every
    matrix is symmetric and doubly stochastic. For ``k = 1`` this is :class:`OnePeerHypercube`.

    Source: Takezawa et al., "Beyond Exponential Graph: Communication-Efficient Topologies for Decentralized Learning
    via Finite-time Convergence" (2023), Algorithm 1.

    Args:
        k: maximum number of partners per rank and round, at least 1.

    Raises:
        ValueError: an argument outside its range; from ``check``, a world size with a prime factor above
            ``k + 1``.
    """

    def __init__(self, k: int = 1) -> None:
        self.k = check_int("HyperHypercube", "k", k, 1)

    def check(self, n: int) -> None:
        """Raise ``ValueError`` if ``n`` has a prime factor above ``k + 1``."""
        super().check(n)
        if _factors(n, self.k + 1) is None:
            raise RefusalError(
                f"HyperHypercube(k={self.k}): {n} ranks have a prime factor above {self.k + 1}; use a larger k or "
                "BaseGraph, which supports any world size"
            )

    def edges(self, n: int) -> tuple[_Edges, ...]:
        """One round per factor."""
        return tuple(_hypercube(range(n), self.k + 1))


class BaseGraph(_Rounds):
    """The base-(k+1) graph: the exact mean after a finite number of rounds for any world size, with at most ``k`` partners.

    A period has at most ``2 log_{k+1}(n) + 2`` rounds. Matrices are symmetric and doubly stochastic, but weights differ
    between links. Ranks are divided into blocks by the digits of ``n`` in base ``k + 1``. Each block first averages as
    a :class:`HyperHypercube`. Then one block after the other sends its value to all ranks of later blocks, one partner
    per digit, with weights that give the later ranks the overall mean, and averages again within the block. If ``n``
    has a divisor with small prime factors only, groups can do this in parallel and finish as a hypercube. The shorter
    sequence is used.

    Source: Takezawa et al., "Beyond Exponential Graph: Communication-Efficient Topologies for Decentralized Learning
    via Finite-time Convergence" (2023), Algorithms 2 and 3.

    Args:
        k: maximum number of partners per rank and round, at least 1.

    Raises:
        ValueError: an argument outside its range.
    """

    def __init__(self, k: int = 1) -> None:
        self.k = check_int("BaseGraph", "k", k, 1)

    def edges(self, n: int) -> tuple[_Edges, ...]:
        """The links of each round."""
        return _base_graph(n, self.k)


class MoshpitGrid(_Rounds):
    """Groups on a grid: in round ``t`` the ranks that differ only in coordinate ``t mod d`` average.

    The grid has no empty points, so one round per dimension gives the exact mean. The number of neighbors is the length
    of a side minus one. Sides of length one have no round, so a prime ``n`` has a single round with all ranks.

    Source: Ryabinin et al., "Moshpit SGD: Communication-Efficient Decentralized Training on Heterogeneous Unreliable
    Devices" (2021).

    Args:
        dims: number of dimensions, at least 1, with sides of similar length, or the list of all sides.

    Raises:
        ValueError: an argument outside its range; from ``check``, a world size other than the product of the given sides.
    """

    def __init__(self, dims: int | list[int] = 2) -> None:
        self.dims = check_dims("MoshpitGrid", dims)

    def check(self, n: int) -> None:
        """Raise ``ValueError`` if ``n`` ranks do not fill the grid."""
        super().check(n)
        check_sides(self, self.dims, n)

    def edges(self, n: int) -> tuple[_Edges, ...]:
        """One round per side that is longer than one."""
        return tuple(_digit_groups(range(n), [side for side in sides(self.dims, n) if side > 1]))


@lru_cache(maxsize=64)
def _rows(topology: _Rounds, n: int) -> tuple[tuple[dict[int, float], ...], ...]:
    """Return the rows of all ranks in each round of a period, including self-weights."""
    found = []
    for edges in topology.edges(n) or ({},):
        rows: list[dict[int, float]] = [{} for _ in range(n)]
        for (i, j), weight in edges.items():
            rows[i][j] = rows[j][i] = weight
        for i, row in enumerate(rows):
            row[i] = 1.0 - sum(row.values())
        found.append(tuple(rows))
    return tuple(found)


def _factors(n: int, top: int) -> list[int] | None:
    """Factorize ``n`` into factors of at most ``top``, choosing the largest first; ascending, ``None`` if impossible."""
    found = []
    for factor in range(top, 1, -1):
        while n % factor == 0:
            found.append(factor)
            n //= factor
    return sorted(found) if n == 1 else None


def _even(group: Sequence[int]) -> _Edges:
    """Return the links with which a group averages."""
    return {(a, b): 1.0 / len(group) for a in group for b in group if a < b}


def _digit_groups(nodes: Sequence[int], factors: Sequence[int]) -> list[_Edges]:
    """Return one round per factor, in which nodes average that differ in one digit of their position (lowest digit first)."""
    rounds, stride = [], 1
    for factor in factors:
        edges: _Edges = {}
        for place in range(len(nodes)):
            if place // stride % factor == 0:
                edges |= _even([nodes[place + digit * stride] for digit in range(factor)])
        rounds.append(edges)
        stride *= factor
    return rounds


def _hypercube(nodes: Sequence[int], base: int) -> list[_Edges]:
    return _digit_groups(nodes, _factors(len(nodes), base) or [])


@lru_cache(maxsize=64)
def _base_graph(n: int, k: int) -> tuple[_Edges, ...]:
    base = k + 1
    simple = _simple(range(n), base)
    groups = max(p for p in range(1, n + 1) if n % p == 0 and _factors(p, base) is not None)
    size = n // groups
    inside = [_simple(range(g * size, (g + 1) * size), base) for g in range(groups)]
    across = [_hypercube(range(place, n, size), base) for place in range(size)]
    split = [_union(edges) for part in (inside, across) for edges in zip(*part, strict=True)]
    return tuple(split if len(split) < len(simple) else simple)


def _union(parts: Sequence[_Edges]) -> _Edges:
    return {ends: weight for edges in parts for ends, weight in edges.items()}


def _simple(nodes: range, base: int) -> list[_Edges]:
    """Return the simple base-(k+1) graph of consecutive nodes."""
    if _factors(len(nodes), base) is not None:
        return _hypercube(nodes, base)
    blocks = _blocks(nodes, base)
    inside = [_hypercube(block, base) for block, _ in blocks]
    again = [[_hypercube(part, base) for part in _split(block, count)] for block, count in blocks]
    first, length = len(inside[0]), len(inside[0]) + 1 + len(again[0][0])
    rounds = []
    for t in range(length):
        edges: _Edges = {}
        turn = t - first  # the block that sends its value; earlier blocks average internally, later ones receive
        for number, (own, parts) in enumerate(zip(inside, again, strict=True)):
            if turn < 0:
                edges |= own[t % len(own)] if own else {}
            elif number == turn < len(blocks) - 1:
                edges |= _send_mean(blocks, number, base)
            elif number < turn and number < len(blocks) - 1:
                edges |= _union([part[(turn - number - 1) % len(part)] for part in parts if part])
        rounds.append(edges)
    return rounds


def _blocks(nodes: range, base: int) -> list[tuple[range, int]]:
    """Return consecutive blocks of ``digit * base**power`` nodes, one per digit of ``len(nodes)``, with their digits."""
    found, start, power = [], nodes.start, 1
    while power * base <= len(nodes):
        power *= base
    while start < nodes.stop:
        digit = (nodes.stop - start) // power
        if digit:
            found.append((range(start, start + digit * power), digit))
            start += digit * power
        power //= base
    return found


def _split(block: range, count: int) -> list[range]:
    size = len(block) // count
    return [block[q * size : (q + 1) * size] for q in range(count)]


def _send_mean(blocks: list[tuple[range, int]], turn: int, base: int) -> _Edges:
    """Return the links from a block to later ranks, each with one partner in each part of the block; the others average."""
    block, count = blocks[turn]
    later = [node for other, _ in reversed(blocks[turn + 1 :]) for node in other]
    theta = len(block) / (len(block) + len(later))
    free = [list(part) for part in _split(block, count)]
    edges = {(part.pop(), node): theta / count for node in later for part in free}
    idle = [node for part in free for node in part]
    return edges | _union([_even(idle[i : i + base]) for i in range(0, len(idle), base)])

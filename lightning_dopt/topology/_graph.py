"""Helpers for graphs: connectivity, shapes, and random numbers that are equal on all ranks."""

from __future__ import annotations

import math
from collections.abc import Collection, Hashable, Iterable, Sequence
from typing import Protocol

import torch
from torch import Tensor

from lightning_dopt._utils.checks import check_int
from lightning_dopt._utils.random import splitmix64
from lightning_dopt.errors import RefusalError


class GraphLike(Protocol):
    """The interface of networkx graphs that is needed here."""

    @property
    def nodes(self) -> Iterable[Hashable]:
        """The nodes, in the order of the ranks."""

    @property
    def edges(self) -> Iterable[Sequence[Hashable]]:
        """The edges; the first two items of each are its ends."""

    def is_directed(self) -> bool:
        """Return whether edges lead only from their first end to their second."""


def links_of(owner: str, graph: GraphLike) -> list[list[int]]:
    """Return the neighbors of each rank in ``graph``, without loops and duplicates.

    Raises:
        ValueError: the graph has no nodes.
    """
    nodes = list(graph.nodes)
    if not nodes:
        raise RefusalError(f"{owner}: the graph has no nodes; it needs one for each rank")
    if set(nodes) == set(range(len(nodes))):
        nodes = list(range(len(nodes)))
    place = {node: rank for rank, node in enumerate(nodes)}
    found: list[set[int]] = [set() for _ in nodes]
    for edge in graph.edges:
        a, b = place[edge[0]], place[edge[1]]
        found[a].add(b)
        if not graph.is_directed():
            found[b].add(a)
    return [sorted(row - {rank}) for rank, row in enumerate(found)]


def check_size(owner: str, size: int, n: int) -> None:
    """Raise ``ValueError`` unless ``n`` is the number of ranks in a given graph."""
    check_int(owner, "n", n, 1)
    if n != size:
        raise RefusalError(f"{owner}(n={n}): the graph has {size} ranks, so the world size must be {size}")


def random_bits(*key: int) -> int:
    """Return a pseudo-random 64-bit integer that depends only on ``key``.

    Uses integer arithmetic only, so the value is equal on all ranks, machines and Python versions. There is no
    generator state to synchronize or to save in checkpoints.
    """
    state = 0
    for part in key:
        state = splitmix64(state + part)
    return state


def is_power_of_two(n: int) -> bool:
    """Return whether ``n`` is 1, 2, 4, 8, ..."""
    return n >= 1 and n & (n - 1) == 0


def log2_ceil(n: int) -> int:
    """Return ``ceil(log2(n))`` for ``n >= 1``, without rounding errors."""
    return (n - 1).bit_length()


def uniform(below: int, *key: int) -> int:
    """Return a pseudo-random integer in ``0..below-1`` that depends only on ``key`` (bias less than ``below / 2**64``)."""
    return random_bits(*key) * below >> 64


def shuffled(n: int, *key: int) -> list[int]:
    """Return the ``n`` ranks in a random order that only depends on ``key``."""
    return sorted(range(n), key=lambda rank: random_bits(*key, rank))


def matching(n: int, links: Iterable[tuple[int, int]]) -> tuple[int, ...]:
    """Select, in their order, the links with two free ends. Return the partner of each rank; the rank itself if there is none."""
    partners = list(range(n))
    for i, j in links:
        if partners[i] == i and partners[j] == j:
            partners[i], partners[j] = j, i
    return tuple(partners)


def box(n: int, dims: int) -> tuple[int, ...]:
    """Return the sides of a box of ``n`` points in ``dims`` dimensions, ascending and of similar length.

    The first side is the largest divisor of ``n`` that is at most ``n ** (1 / dims)``, and so on with the rest.
    """
    if dims == 1:
        return (n,)
    top = math.isqrt(n)
    while top**dims > n:
        top -= 1
    side = next(r for r in range(top, 0, -1) if n % r == 0)
    return (side, *box(n // side, dims - 1))


def stationary_weights(w: Tensor) -> list[float]:
    """Return the stationary weights of a row-stochastic matrix: ``lambda W = lambda``, ``sum(lambda) = 1``.

    They are unique if the graph is strongly connected.
    """
    n = len(w)
    # (W' - I) lambda = 0 has one redundant equation; sum(lambda) = 1 replaces the last one
    system = w.T - torch.eye(n, dtype=torch.float64)
    system[-1] = 1.0
    right = torch.zeros(n, dtype=torch.float64)
    right[-1] = 1.0
    return torch.linalg.lstsq(system, right, driver="gelsd").solution.tolist()


def strongly_connected(links: Sequence[Collection[int]]) -> bool:
    """Return whether a directed graph is strongly connected; ``links[i]`` are the successors of node ``i``."""
    reverse: list[list[int]] = [[] for _ in links]
    for i, targets in enumerate(links):
        for j in targets:
            reverse[j].append(i)
    return len(reachable(links)) == len(reachable(reverse)) == len(links)


def reachable(links: Sequence[Collection[int]]) -> set[int]:
    """Return the nodes that are reachable from node 0, including itself."""
    seen, todo = {0}, [0]
    while todo:
        fresh = set(links[todo.pop()]) - seen
        seen |= fresh
        todo.extend(fresh)
    return seen

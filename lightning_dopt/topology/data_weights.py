"""Fill in the weights of components with ``counts="data"``, and advise a graph for them."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from typing import Any, TypeVar

from lightning_dopt._utils.part import Part
from lightning_dopt.errors import RefusalError
from lightning_dopt.topology.custom import FromAdjacency
from lightning_dopt.topology.node_weights import FROM_DATA, NodeRule
from lightning_dopt.topology.static import Chain, Ring, Star
from lightning_dopt.topology.weighted_space import degree_match, weighted_report
from lightning_dopt.topology.weights import UndirectedGraph

P = TypeVar("P", bound=Part)


def components(value: Any) -> Iterator[Any]:
    """Yield a component and all components among its arguments."""
    if isinstance(value, Part):
        yield value
        value = list(vars(value).values())
    if isinstance(value, list):
        for each in value:
            yield from components(each)


def uncounted(plan: Part) -> list[Any]:
    """Return the components that wait for the sizes of the ranks' data."""
    return [part for part in components(plan) if hasattr(part, "_weigh") and part.counts == FROM_DATA]


def with_weights(plan: P, shares: list[float] | None = None, counts: list[int] | None = None) -> P:
    """Return a copy of a plan in which the :func:`uncounted` components have these weights."""
    plan = copy.deepcopy(plan)
    for part in uncounted(plan):
        part._weigh(shares, counts)
    return plan


def with_equal_weights(plan: P, n: int) -> P:
    """Return the plan for ``n`` ranks with data of unknown size.

    Raises:
        ValueError: the plan needs that size.
    """
    if not uncounted(plan):
        return plan
    if n > 1:
        raise RefusalError(
            "the plan cannot count the examples of each rank here; set their weights as in weighted_gossip(counts=[...])"
        )
    return with_weights(plan, shares=[1.0])


def advice(graph: UndirectedGraph, weights: list[float], rule: NodeRule = "metropolis") -> str:
    """Say which sparse graph has degrees most nearly proportional to the weights (arXiv 2511.19513, Corollary 7.3)."""
    n = len(weights)
    if n <= 2:
        return "With at most two ranks, all topologies are the same."

    def match(candidate: UndirectedGraph) -> float:
        return degree_match([candidate.degree(n, rank) for rank in range(n)], weights)

    verdict = weighted_report(graph, n, weights, rule).recommendation
    best = max([graph, Ring(), Star(), Chain(), _with_degrees_like(weights)], key=match)
    choice = f"keep topology={graph!r} (degree match {match(graph):.2f}; 1 is best)"
    if best is not graph:
        choice = f"try topology={best!r} (degree match {match(best):.2f}, now {match(graph):.2f}; 1 is best)"
    return f"The paper advises neighbors in proportion to the weights: {choice}.\n{verdict}"


def _with_degrees_like(weights: list[float]) -> FromAdjacency:
    """Build a tree. From the heaviest down, each rank links to the one with the most weight for each of its links."""
    order = sorted(range(len(weights)), key=lambda rank: -weights[rank])
    links: list[list[int]] = [[] for _ in weights]
    for position, rank in enumerate(order[1:], 1):
        other = max(order[:position], key=lambda each: weights[each] / (len(links[each]) + 1))
        links[rank].append(other)
        links[other].append(rank)
    return FromAdjacency(links)

"""Properties of a graph's edges, computed on the host: its spectrum, pairs at each distance, and balanced parts."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache, wraps
from typing import Any, Literal, TypeVar

import numpy as np
import torch
from scipy import linalg, sparse
from scipy.sparse import csgraph
from scipy.sparse.linalg import eigsh
from torch import Tensor

from lightning_dopt.errors import RefusalError

T = TypeVar("T")
Partition = Literal["spectral", "bandwidth", "random"]
DENSE = 3000
"""Nodes up to which a dense solver finds the spectrum."""


def _adjacency(edges: Any, nodes: int) -> Any:
    """Return the matrix with a one at ``[target, source]`` of each edge."""
    return (sparse.csr_matrix((np.ones(edges.shape[1]), (edges[1], edges[0])), (nodes, nodes)) > 0).astype(float)


def _remembered(graphs: int) -> Callable[[Callable[[Any, int], T]], Callable[[Tensor, int, int], T]]:
    """Turn ``function(adjacency, count)`` into one of ``(edges, nodes, count)`` that keeps its latest results."""

    def decorate(function: Callable[[Any, int], T]) -> Callable[[Tensor, int, int], T]:
        @lru_cache(graphs)
        def compute(edges: bytes, nodes: int, count: int) -> T:
            with torch.inference_mode(False):  # training reuses what a validation has computed
                return function(_adjacency(np.frombuffer(edges, np.int64).reshape(2, -1), nodes), count)

        @wraps(function)
        def call(edges: Tensor, nodes: int, count: int) -> T:
            return compute(edges.long().cpu().numpy().tobytes(), nodes, count)

        return call

    return decorate


@_remembered(1024)
def spectrum(adjacency: Any, count: int) -> tuple[Tensor, Tensor]:
    """Return the lowest eigenvalues of the Laplacian ``D - A``, and their vectors as columns. Edges count in both directions."""
    laplacian, nodes = csgraph.laplacian(adjacency.maximum(adjacency.T)), adjacency.shape[0]
    if nodes <= DENSE or count >= nodes:
        values, vectors = linalg.eigh(laplacian.toarray(), subset_by_index=(0, min(count, nodes) - 1))
    else:
        values, vectors = eigsh(laplacian.tocsc(), count, sigma=-0.01, v0=np.random.default_rng(0).random(nodes))
    return torch.tensor(values).clamp(min=0), torch.tensor(vectors)


@_remembered(8)
def adjacency_spectrum(adjacency: Any, count: int) -> tuple[Tensor, Tensor]:
    """Return the eigenvalues of ``D^-1/2 A D^-1/2`` with the largest magnitudes, and their vectors as columns."""
    adjacency, nodes = adjacency.maximum(adjacency.T), adjacency.shape[0]
    scale = sparse.diags(np.asarray(adjacency.sum(1)).ravel().clip(min=1) ** -0.5)
    matrix = scale @ adjacency @ scale
    if nodes <= DENSE or count >= nodes:
        values, vectors = linalg.eigh(matrix.toarray())
    else:
        values, vectors = eigsh(matrix, count, which="LM", v0=np.random.default_rng(0).random(nodes))
    largest = np.argsort(-abs(values))[:count]
    return torch.tensor(values[largest]), torch.tensor(vectors[:, largest])


@_remembered(8)
def pairs_by_distance(adjacency: Any, count: int) -> list[Tensor]:
    """Return the pairs of nodes at distance exactly 1, 2, ..., ``count``, each as an ``edge_index``."""
    reached = frontier = sparse.identity(adjacency.shape[0], format="csr", dtype=bool)
    pairs = []
    for _ in range(count):
        frontier = (adjacency @ frontier > 0) > reached
        reached = reached + frontier
        targets, sources = frontier.nonzero()
        pairs.append(torch.tensor(np.stack([sources, targets]), dtype=torch.int64))
    return pairs


def partition(edges: Tensor, nodes: int, parts: int, method: Partition = "spectral") -> Tensor:
    """Return the part of each node. Parts have equal sizes, up to rounding.

    Args:
        edges: The ``edge_index``.
        nodes: The number of nodes.
        parts: The number of parts.
        method: ``"spectral"`` bisects recursively along the Fiedler vector, ``"bandwidth"`` cuts the reverse Cuthill-McKee order,
            and ``"random"`` ignores the edges.

    Raises:
        ValueError: an unknown method, or more parts than nodes.
    """
    if not 1 <= parts <= nodes:
        raise RefusalError(f"partition(parts={parts}): must be between 1 and the number of nodes, {nodes}")
    adjacency = _adjacency(edges.cpu().numpy(), nodes)
    adjacency = adjacency.maximum(adjacency.T).tocsr()
    if method == "spectral":
        groups = _bisect(adjacency, np.arange(nodes), parts)
    elif method == "bandwidth":
        groups = np.array_split(csgraph.reverse_cuthill_mckee(adjacency, symmetric_mode=True), parts)
    elif method == "random":
        groups = np.array_split(np.random.default_rng(0).permutation(nodes), parts)
    else:
        raise RefusalError(f"partition={method!r}: must be 'spectral', 'bandwidth' or 'random'")
    owners = np.empty(nodes, np.int64)
    for part, group in enumerate(groups):
        owners[group] = part
    return torch.tensor(owners)


def _bisect(adjacency: Any, nodes: Any, parts: int) -> list[Any]:
    if parts == 1:
        return [nodes]
    within = adjacency[nodes][:, nodes]
    _, component = csgraph.connected_components(within, directed=False)
    position = np.zeros(len(nodes))
    for large in np.flatnonzero(
        np.bincount(component) > 2
    ):  # the Fiedler vector of the whole would only tell components apart
        members = np.flatnonzero(component == large)
        block = within[members][:, members]
        scale = sparse.diags(np.asarray(block.sum(1)).ravel() ** -0.5)
        start = np.random.default_rng(0).random(len(members))
        position[members] = scale @ eigsh(scale @ block @ scale, 2, which="LA", v0=start, tol=1e-6)[1][:, 0]
    ordered, first = nodes[np.lexsort((position, component))], parts // 2
    cut = len(nodes) * first // parts
    return _bisect(adjacency, ordered[:cut], first) + _bisect(adjacency, ordered[cut:], parts - first)

"""Graphs to learn on: the nearest neighbors of digits, rings, chains, or any ``Data`` of torch_geometric."""

from __future__ import annotations

import copy
from collections.abc import Sequence

import torch
from torch import Tensor
from torch_geometric.data import Data
from torch_geometric.loader import DataLoader
from torch_geometric.utils import to_undirected

from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import LightningDataModule

from ..digits import CLASSES, digits


def digit_graph(neighbors: int = 5, labels_per_class: int = 10, seed: int = 0) -> Data:
    """Return all digits as nodes, each linked to its nearest neighbors. The seed draws the labeled nodes; the others validate."""
    pixels, labels = digits("all")
    distances = torch.cdist(pixels, pixels).fill_diagonal_(torch.inf)
    nearest = distances.argsort(dim=1, stable=True)[:, :neighbors]
    edges = torch.stack([nearest.flatten(), torch.arange(len(labels)).repeat_interleave(neighbors)])
    order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(seed))
    labeled = torch.zeros(len(labels), dtype=torch.bool)
    for label in range(CLASSES):
        labeled[order[labels[order] == label][:labels_per_class]] = True
    return Data(x=pixels, y=labels, edge_index=to_undirected(edges), train_mask=labeled, val_mask=~labeled)


def chain(length: int, label: int, classes: int = 2) -> Data:
    """Return a path on which every node must name the label that only the first one sees."""
    features = torch.zeros(length, classes)
    features[0, label] = 1
    nodes = torch.arange(length)
    edges = to_undirected(torch.stack([nodes[:-1], nodes[1:]]))
    return Data(x=features, y=torch.full((length,), label), edge_index=edges)


def ring(size: int, label: int, classes: int = 5) -> Data:
    """Return a ring on which one node must name the label that only the opposite one sees."""
    graph, nodes = chain(size, label, classes), torch.arange(size)
    graph.edge_index = to_undirected(torch.stack([nodes, nodes.roll(1)]))
    graph.train_mask = graph.val_mask = nodes == size // 2
    return graph


def counted(graph: Data, mask: str) -> Tensor:
    """Return the mask of this name, or one of all nodes if the graph has none.

    Raises:
        ValueError: the graph holds several splits, or indices.
    """
    if mask not in graph:
        return torch.ones(graph.num_nodes, dtype=torch.bool, device=graph.x.device)
    if graph[mask].dtype != torch.bool or graph[mask].shape != (graph.num_nodes,):
        raise RefusalError(f"Data.{mask}: must hold one bool for each node, got shape {tuple(graph[mask].shape)}")
    return graph[mask]


class Graphs(LightningDataModule):
    """Loaders of graphs with ``x``, ``edge_index``, a class ``y`` for each node, and optional ``train_mask`` and ``val_mask``.

    Args:
        train: One graph, or several.
        val: Other graphs; ``None`` validates on those of ``train``.
        batch_size: Graphs per rank and step.
    """

    def __init__(
        self, train: Data | Sequence[Data], val: Data | Sequence[Data] | None = None, batch_size: int = 1
    ) -> None:
        super().__init__()
        val = train if val is None else val
        self.train_graphs = [train] if isinstance(train, Data) else train
        self.val_graphs = [val] if isinstance(val, Data) else val
        self.batch_size = batch_size

    def train_dataloader(self) -> DataLoader:
        """The training graphs, shuffled."""
        return DataLoader(self.train_graphs, self.batch_size, shuffle=True)

    def val_dataloader(self) -> DataLoader:
        """The validation graphs."""
        return DataLoader(self.val_graphs, self.batch_size)


class DigitGraph(Graphs):
    """The graph of :func:`digit_graph`.

    Args:
        shares: Copies of the graph that divide the labels, one for each replica.
        seed: Draws the labeled nodes.
    """

    def __init__(self, shares: int = 1, seed: int = 0) -> None:
        whole = digit_graph(seed=seed)
        copies = [copy.copy(whole) for _ in range(shares)]
        for share, graph in enumerate(copies):
            graph.train_mask = whole.train_mask & (whole.train_mask.cumsum(0) % shares == share)
        super().__init__(copies, whole)


class Rings(Graphs):
    """Rings of one size, with each of five labels. No other cases exist, so training and validation see the same.

    Args:
        size: Nodes of a ring.
        copies: Number of copies of each ring; a batch holds five rings.
    """

    def __init__(self, size: int = 20, copies: int = 1) -> None:
        super().__init__([ring(size, label) for label in range(5)] * copies, batch_size=5)


class Chains(Graphs):
    """Chains of one length, with each of two labels. No other cases exist, so training and validation see the same.

    Args:
        length: Nodes of a chain.
        copies: Number of copies of each chain; a batch holds two chains.
    """

    def __init__(self, length: int = 8, copies: int = 1) -> None:
        super().__init__([chain(length, label) for label in range(2)] * copies, batch_size=2)

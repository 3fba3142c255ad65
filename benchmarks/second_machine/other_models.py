"""Small models and data that are neither transformers nor image classifiers."""

from __future__ import annotations

import functools
import re
from collections import Counter

import torch
from torch import Tensor, nn

Batch = tuple[Tensor, Tensor]
USERS, ITEMS = 3000, 1500
WORDS = 1000


def _split(inputs: Tensor, targets: Tensor, held_out: int) -> tuple[Batch, Batch]:
    return (inputs[held_out:], targets[held_out:]), (inputs[:held_out], targets[:held_out])


def _long_tail(size: int, count: int, generator: torch.Generator) -> Tensor:
    """Draw indices below ``size``, the first ones far more often than the last."""
    return torch.multinomial(1 / (10.0 + torch.arange(size)), count, replacement=True, generator=generator)


@functools.cache
def ratings() -> tuple[Batch, Batch]:
    """Pairs of a user and an item, with a noisy rating from a matrix of rank 4."""
    generator = torch.Generator().manual_seed(0)
    tastes = torch.randn(USERS, 4, generator=generator)
    traits = torch.randn(ITEMS, 4, generator=generator)
    users = _long_tail(USERS, 300_000, generator)
    items = _long_tail(ITEMS, 300_000, generator)
    stars = torch.normal(torch.linalg.vecdot(tastes[users], traits[items]) / 2, 0.3, generator=generator)
    return _split(torch.stack([users, items], 1), stars, 20_000)


class Recommender(nn.Module):
    """A matrix factorization."""

    def __init__(self) -> None:
        super().__init__()
        self.users = nn.Embedding.from_pretrained(0.1 * torch.randn(USERS, 16), freeze=False)
        self.items = nn.Embedding.from_pretrained(0.1 * torch.randn(ITEMS, 16), freeze=False)

    def forward(self, pairs: Tensor) -> Tensor:
        return torch.linalg.vecdot(self.users(pairs[:, 0]), self.items(pairs[:, 1]))


@functools.cache
def table() -> tuple[Batch, Batch]:
    """Twenty columns of unequal scales. The target is a noisy nonlinear function of eight."""
    generator = torch.Generator().manual_seed(0)
    columns = torch.randn(20, 60_000, generator=generator)
    exact = columns[:2].prod(0) + 2 * columns[2].sin() + columns[3:8].sum(0).abs() / 2
    targets = torch.normal(exact, 0.1, generator=generator)
    return _split(columns.T * torch.logspace(-0.5, 0.5, 20), targets, 5000)


def mlp() -> nn.Module:
    """Two hidden layers, and one number as the output."""
    hidden = [nn.Linear(20, 128), nn.ReLU(), nn.Linear(128, 128), nn.ReLU()]
    return nn.Sequential(*hidden, nn.Linear(128, 1), nn.Flatten(0))


def graphs() -> tuple[Batch, Batch]:
    """Random graphs of 12 nodes. A node's row has its edges and 4 features; its target depends on nodes up to two hops away."""
    generator = torch.Generator().manual_seed(0)
    upper = (torch.rand(22_000, 12, 12, generator=generator) < 0.25).triu(1)
    edges = (upper | upper.mT).float()
    features = torch.randn(22_000, 12, 4, generator=generator)
    near = edges @ features
    exact = near[..., :1].tanh() * features[..., 1:2] + edges @ near[..., 2:3].cos() / 2
    return _split(torch.cat([edges, features], 2), torch.normal(exact, 0.2, generator=generator), 2000)


class GraphNetwork(nn.Module):
    """Three rounds of message passing."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Linear(4, 32)
        self.updates = nn.ModuleList(nn.Sequential(nn.Linear(64, 32), nn.SiLU(), nn.Linear(32, 32)) for _ in range(3))
        self.last = nn.Linear(32, 1)

    def forward(self, rows: Tensor) -> Tensor:
        edges, features = rows.split([12, 4], 2)
        nodes = self.first(features)
        for update in self.updates:
            nodes = nodes + update(torch.cat([nodes, edges @ nodes / 3], 2))
        return self.last(nodes)


def contexts(text: str) -> tuple[Batch, Batch]:
    """Each word of a text as the target of the four around it. Only the most frequent words are kept."""
    words = re.findall(r"[a-z']+", text.lower())
    index = {word: k for k, (word, _) in enumerate(Counter(words).most_common(WORDS))}
    windows = torch.tensor([index[word] for word in words if word in index]).unfold(0, 5, 1)
    return _split(windows[:, [0, 1, 3, 4]], windows[:, 2], 10_000)


def word_vectors() -> nn.Module:
    """A continuous bag of words, as in word2vec."""
    return nn.Sequential(nn.EmbeddingBag(WORDS, 24), nn.Linear(24, WORDS))

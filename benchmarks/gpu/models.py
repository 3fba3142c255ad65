"""The tiny models and data of the table."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import lightning as L  # noqa: N812
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import lightning_dopt as dopt

WIDTH, CLASSES, BATCH = 16, 4, 4
Optimizer = Callable[[list[nn.Parameter]], torch.optim.Optimizer]


def adamw(parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
    """AdamW, with an ``eps`` that keeps it from magnifying rounding errors."""
    return torch.optim.AdamW(parameters, lr=0.01, eps=1e-4, foreach=False)


def sgd(parameters: list[nn.Parameter], lr: float = 0.05) -> torch.optim.Optimizer:
    """SGD without momentum."""
    return torch.optim.SGD(parameters, lr=lr, weight_decay=0.01, foreach=False)


class Classifier(L.LightningModule):
    """Two blocks between a first layer and a head.

    Args:
        optimizer: Makes the optimizer.
        norm: Whether there is a BatchNorm.
        dropout: Its probability.
    """

    def __init__(self, optimizer: Optimizer = adamw, norm: bool = True, dropout: float = 0.0) -> None:
        super().__init__()
        self.make_optimizer = optimizer
        blocks = [nn.Sequential(nn.Linear(WIDTH, WIDTH, bias=False), nn.Tanh(), nn.Dropout(dropout)) for _ in range(2)]
        layers = OrderedDict(
            first=nn.Linear(WIDTH, WIDTH, bias=False),
            norm=nn.BatchNorm1d(WIDTH) if norm else nn.Tanh(),
            layers=nn.Sequential(*blocks),
            head=nn.Linear(WIDTH, CLASSES),
        )
        self.model = nn.Sequential(layers)

    def forward(self, x: Tensor) -> Tensor:
        """The logits."""
        logits: Tensor = self.model(x)
        return logits

    def loss(self, batch: list[Tensor]) -> Tensor:
        """The cross entropy of a batch."""
        return cross_entropy(self.model(batch[0]), batch[1])

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Any:
        """The loss."""
        return self.loss(batch)

    def validation_step(self, batch: list[Tensor], batch_idx: int) -> None:
        """Log the loss, and a tensor of the host, which Lightning leaves there."""
        self.log("val_loss", self.loss(batch), sync_dist=True)
        self.log("val_samples", torch.tensor(float(len(batch[1]))), sync_dist=True)

    def test_step(self, batch: list[Tensor], batch_idx: int) -> None:
        """Log the loss."""
        self.log("test_loss", self.loss(batch), sync_dist=True)

    def predict_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        """The logits."""
        logits: Tensor = self.model(batch[0])
        return logits

    def configure_optimizers(self) -> Any:
        """The optimizer of the trainable parameters."""
        return self.make_optimizer([p for p in self.parameters() if p.requires_grad])


class TwoLevels(dopt.BilevelModule, Classifier):
    """The classifier at the lower level, and its weight decay at the upper one."""

    def __init__(self, dropout: float = 0.0) -> None:
        super().__init__(norm=False, dropout=dropout)
        self.decay = nn.Parameter(torch.full((WIDTH,), -2.0))

    def upper_parameters(self) -> list[nn.Parameter]:
        """The logarithm of the weight decay of each input."""
        return [self.decay]

    def lower_loss(self, batch: list[Tensor]) -> Tensor:
        """The loss with weight decay."""
        return self.loss(batch) + (self.decay.exp() * self.get_parameter("model.first.weight").square()).sum()

    def upper_loss(self, batch: list[Tensor]) -> Tensor:
        """The loss without it."""
        return self.loss(batch)

    def level_batches(self, batch: list[Tensor]) -> tuple[Any, Any]:
        """The halves of a batch."""
        return [t[::2] for t in batch], [t[1::2] for t in batch]


def loader(batches: int, seed: int = 0) -> DataLoader[Any]:
    """Random vectors, each of the class of its largest quarter."""
    x = torch.randn(batches * BATCH, WIDTH, generator=torch.Generator().manual_seed(seed))
    return DataLoader(TensorDataset(x, x.view(len(x), CLASSES, -1).sum(2).argmax(1)), batch_size=BATCH)


def rectified() -> Classifier:
    """A classifier with a ReLU between two linear layers."""
    module = Classifier(norm=False)
    module.model.head = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.ReLU(), nn.Linear(WIDTH, CLASSES))
    return module

"""The task of both measures of the loss surface: tell odd from even digits, with squared errors and full batches."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_dopt.lightning import LightningDataModule, LightningModule

from ..digits import HELD_OUT, PIXELS, digits, mlp


def parities(samples: int | None = None, wrong_labels: float = 0.0) -> tuple[Tensor, Tensor]:
    """Return centered pixels and labels of +1 or -1, a share of them at random: training images, or all test images."""
    pixels, labels = (part[:samples] for part in digits("test" if samples is None else "train"))
    generator = torch.Generator().manual_seed(0)
    drawn = torch.rand(len(labels), generator=generator) < wrong_labels
    labels = torch.where(drawn, torch.randint(2, labels.shape, generator=generator), labels % 2)
    return pixels - digits()[0].mean(0), 2.0 * labels - 1.0


class Parities(LightningDataModule):
    """One batch with all training images of a rank.

    Args:
        samples: Training images of all ranks together.
    """

    def __init__(self, samples: int = 16) -> None:
        super().__init__()
        self.samples = samples

    def train_dataloader(self) -> DataLoader:
        """The same batch on every rank, unless the Trainer adds a distributed sampler."""
        return DataLoader(TensorDataset(*parities(self.samples)), self.samples)

    def val_dataloader(self) -> DataLoader:
        """360 other images."""
        return DataLoader(TensorDataset(*parities()), HELD_OUT)


class Parity(LightningModule):
    """One hidden layer with tanh, trained by gradient descent.

    Args:
        width: Width of the hidden layer.
        lr: The learning rate.
    """

    def __init__(self, width: int = 32, lr: float = 0.3) -> None:
        super().__init__()
        self.net, self.lr = mlp(PIXELS, width, 1, activation=nn.Tanh), lr

    def loss(self, batch: Sequence[Tensor]) -> Tensor:
        """Return half the mean squared error."""
        errors: Tensor = self.net(batch[0])[:, 0] - batch[1]
        return 0.5 * errors.square().mean()

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        """Return the loss."""
        return self.loss(batch)

    def validation_step(self, batch: list[Tensor], batch_idx: int) -> None:
        """Log ``val/loss``."""
        self.log("val/loss", self.loss(batch), prog_bar=True, sync_dist=True)

    def configure_optimizers(self) -> Any:
        """SGD without momentum."""
        return torch.optim.SGD(self.parameters(), self.lr)

"""The task that small recipes share: scikit-learn's 1,797 digits of 8 by 8 pixels, and a classifier for them."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from itertools import pairwise
from typing import Any, Literal

import torch
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from lightning_dopt.lightning import LightningDataModule, LightningModule
from lightning_dopt.optim import Combined, Dion2, GaLore, RandomScaling

CLASSES, PIXELS, HELD_OUT = 10, 64, 360
OptimizerName = Literal["adam", "sgd", "random_scaling", "galore", "dion2"]


@cache
def _shuffled() -> tuple[Tensor, Tensor]:
    pixels, labels = load_digits(return_X_y=True)
    order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(0))
    return torch.tensor(pixels, dtype=torch.float32)[order] / 16, torch.tensor(labels, dtype=torch.int64)[order]


def digits(split: Literal["train", "test", "all"] = "train") -> tuple[Tensor, Tensor]:
    """Return pixels in [0, 1] of shape (images, 64), and labels. The split is the same for every seed."""
    part = {"train": slice(HELD_OUT, None), "test": slice(HELD_OUT), "all": slice(None)}[split]
    pixels, labels = _shuffled()
    return pixels[part].clone(), labels[part].clone()


class Digits(LightningDataModule):
    """Batches of pixels and labels.

    Args:
        batch_size: Images per rank and step.
        wrong_labels: The share of the training labels that are drawn at random.
        numbered: Add the index of each training image as the third entry of its batch.
    """

    def __init__(self, batch_size: int = 64, wrong_labels: float = 0.0, *, numbered: bool = False) -> None:
        super().__init__()
        self.batch_size, self.wrong_labels, self.numbered = batch_size, wrong_labels, numbered

    def train_dataloader(self) -> DataLoader:
        """1,437 images, shuffled."""
        (pixels, labels), generator = digits(), torch.Generator().manual_seed(0)
        drawn = torch.rand(len(labels), generator=generator) < self.wrong_labels
        labels = torch.where(drawn, torch.randint(CLASSES, labels.shape, generator=generator), labels)
        indices = [torch.arange(len(labels))] if self.numbered else []
        return DataLoader(TensorDataset(pixels, labels, *indices), self.batch_size, shuffle=True)

    def val_dataloader(self) -> DataLoader:
        """360 other images."""
        return DataLoader(TensorDataset(*digits("test")), HELD_OUT)


def mlp(*widths: int, activation: Callable[[], nn.Module] = nn.ReLU) -> nn.Sequential:
    """Return linear layers of these widths, with an activation between each two."""
    layers = [layer for pair in pairwise(widths) for layer in (nn.Linear(*pair), activation())]
    return nn.Sequential(*layers[:-1])


class Classifier(LightningModule):
    """Cross entropy for any network from pixels to logits.

    Args:
        net: By default one hidden layer of 64.
        lr: The learning rate.
        optimizer: Adam; SGD without momentum; SGD with momentum and random scaling; GaLore; Dion2, with Adam for vectors.
    """

    def __init__(self, net: nn.Module | None = None, lr: float = 3e-3, optimizer: OptimizerName = "adam") -> None:
        super().__init__()
        self.net = mlp(PIXELS, 64, CLASSES) if net is None else net
        self.lr, self.optimizer = lr, optimizer

    def forward(self, pixels: Tensor) -> Tensor:
        """Return the logits."""
        return self.net(pixels)

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        """Return the loss."""
        return cross_entropy(self(batch[0]), batch[1])

    def validation_step(self, batch: list[Tensor], batch_idx: int) -> None:
        """Log ``val/loss`` and ``val/accuracy``."""
        logits, labels = self(batch[0]), batch[1]
        found = {"val/loss": cross_entropy(logits, labels), "val/accuracy": (logits.argmax(1) == labels).float().mean()}
        self.log_dict(found, prog_bar=True, sync_dist=True)

    def configure_optimizers(self) -> Any:
        """One optimizer for all parameters."""
        if self.optimizer == "random_scaling":
            return RandomScaling(torch.optim.SGD(self.parameters(), self.lr, momentum=0.9))
        if self.optimizer == "galore":
            return GaLore(self.parameters(), self.lr, rank=8)
        if self.optimizer == "dion2":
            matrices, vectors = ([p for p in self.parameters() if (p.dim() == 2) == kind] for kind in (True, False))
            return Combined(Dion2(matrices, self.lr), torch.optim.Adam(vectors, self.lr))
        return {"adam": torch.optim.Adam, "sgd": torch.optim.SGD}[self.optimizer](self.parameters(), self.lr)


@torch.no_grad()
def accuracy(net: nn.Module, split: Literal["train", "test"] = "test") -> float:
    """Return the share of right answers, in evaluation mode."""
    (pixels, labels), training = digits(split), net.training
    right = net.eval()(pixels).argmax(1) == labels
    net.train(training)
    return right.float().mean().item()

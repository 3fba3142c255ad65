"""A small task for ``compare``, with all that ranks keep apart: buffers, dropout, random data, and a scheduler."""

from __future__ import annotations

from typing import Any

import torch
from lightning.pytorch import LightningDataModule, LightningModule
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics.classification import MulticlassAccuracy

from lightning_dopt.comparison import Comparison, compare

WEIGHTS = 4 * 8 + 8 * 3 + 3
"""Of :class:`Net` without its norm."""


class Net(LightningModule):
    def __init__(self, lr: float = 0.1, norm: bool = False, interval: str = "step", momentum: float = 0.0) -> None:
        super().__init__()
        self.lr = lr
        self.interval = interval
        self.momentum = momentum
        middle = nn.BatchNorm1d(8) if norm else nn.Identity()
        self.layers = nn.Sequential(nn.Linear(4, 8, bias=False), middle, nn.ELU(), nn.Dropout(0.2), nn.Linear(8, 3))
        self.accuracy = MulticlassAccuracy(3, average="micro")

    def loss(self, batch: list[Tensor]) -> Tensor:
        return nn.functional.cross_entropy(self.layers(batch[0]), batch[1])

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Any:
        loss = self.loss(batch) * (1 + 0.01 * (self.global_step + self.current_epoch + batch_idx))
        self.log("train_loss", loss, on_epoch=True)
        return loss

    def validation_step(self, batch: list[Tensor]) -> None:
        self.accuracy.update(self.layers(batch[0]), batch[1])
        self.log_dict({"val_loss": self.loss(batch), "accuracy": self.accuracy, "in_epoch": float(self.current_epoch)})

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.SGD(self.parameters(), self.lr, self.momentum)
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, self.trainer.estimated_stepping_batches)
        return [optimizer], [{"scheduler": scheduler, "interval": self.interval}]


class Noisy(TensorDataset):
    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        features, label = super().__getitem__(index)
        return features + 0.1 * torch.randn(4), label


class Data(LightningDataModule):
    def __init__(self, samples: int = 48) -> None:
        super().__init__()
        self.features = torch.randn(samples, 4, generator=torch.Generator().manual_seed(0))
        self.labels = self.features[:, :3].argmax(1)

    def train_dataloader(self) -> DataLoader:
        return DataLoader(Noisy(self.features, self.labels), batch_size=6, shuffle=True)

    def val_dataloader(self) -> DataLoader:
        return DataLoader(Noisy(self.features[:11], self.labels[:11]), batch_size=7)


def compared(method: Any = "ddp", module: Any = Net, data: Any = None, **options: Any) -> Comparison:
    """Run one method, which is named ``it``."""
    return compare(
        module, data or Data(), {"it": method}, **{"ranks": 2, "steps": 4, "seeds": 1, "validations": 2, **options}
    )


def curve(*arguments: Any, **options: Any) -> list[dict[str, float]]:
    """Return the points of one run."""
    (trial,) = compared(*arguments, **options).trials
    assert not trial.diverged
    return trial.curve

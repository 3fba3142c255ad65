"""Fits of a classifier with and without a pipeline."""

from __future__ import annotations

from typing import Any

import torch
from lightning.pytorch import LightningModule, Trainer
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics import SumMetric
from torchmetrics.classification import MulticlassAccuracy

from lightning_dopt import PipelineStrategy
from tests.support.trainer_tools import trainer


def data(samples: int = 22, seed: int = 0, dtype: torch.dtype = torch.float64) -> DataLoader:
    """Batches of 5, 5, 5, 5 and 2 with inputs and classes."""
    g = torch.Generator().manual_seed(seed)
    x = torch.randn(samples, 4, generator=g, dtype=dtype)
    return DataLoader(TensorDataset(x, torch.randint(3, (samples,), generator=g)), batch_size=5)


class Classifier(LightningModule):
    """Logs its loss by steps, an accuracy by epochs, both in validation; its test step calls the network twice."""

    def __init__(self, dropout: float = 0.0, dtype: torch.dtype = torch.float64) -> None:
        super().__init__()
        with torch.random.fork_rng():
            torch.manual_seed(1)
            self.model = nn.Sequential(
                nn.Linear(4, 8), nn.Tanh(), nn.Dropout(dropout), nn.Linear(8, 8), nn.LayerNorm(8), nn.Linear(8, 3)
            ).to(dtype)
        self.losses: list[float] = []
        self.accuracy = MulticlassAccuracy(3, average="micro")
        self.counted, self.seen = SumMetric(), SumMetric()

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        x, y = batch
        logits = self.model(x * 0.5)
        self.seen.update(len(y))
        self.accuracy(logits, y)
        self.log("accuracy", self.accuracy, on_step=True, on_epoch=True)
        loss = nn.functional.cross_entropy(logits, y)
        self.log("loss", loss, on_step=True, on_epoch=True)
        self.log_dict({"right": (logits.argmax(1) == y).double().mean()}, on_epoch=True, batch_size=len(y))
        self.log("most", logits.max(), reduce_fx="max", on_epoch=True)
        return loss

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        x, y = batch
        self.log("val_loss", nn.functional.cross_entropy(self.model(x * 0.5), y), sync_dist=True)
        self.counted(y)
        self.log("val_sum", self.counted)
        self.log("val_count", torch.tensor(float(len(y))), reduce_fx="sum", sync_dist=True)

    def on_train_epoch_end(self) -> None:
        self.log("seen", self.seen.compute())
        self.seen.reset()

    def test_step(self, batch: Any, batch_idx: int) -> None:
        self.log("test_change", (self.model(batch[0]) - self.model(-batch[0])).square().mean(), sync_dist=True)

    def predict_step(self, batch: Any, batch_idx: int) -> Tensor:
        return self.model(batch[0])

    def on_train_batch_end(self, outputs: Any, batch: Any, batch_idx: int) -> None:
        self.losses.append(float(outputs["loss"]))

    def configure_optimizers(self) -> Any:
        matrices = [p for p in self.parameters() if p.dim() == 2]
        vectors = [p for p in self.parameters() if p.dim() < 2]
        groups = [{"params": matrices, "weight_decay": 0.1}, {"params": vectors, "weight_decay": 0.0}]
        optimizer = torch.optim.AdamW(groups, lr=0.05, betas=(0.5, 0.9))
        schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": schedule, "interval": "step"}}


def whole(module: nn.Module) -> dict[str, Tensor]:
    return {name: tensor.detach().clone() for name, tensor in module.state_dict().items()}


OPTIONS: dict[str, Any] = {"max_epochs": 2, "accumulate_grad_batches": 2, "gradient_clip_val": 0.05}


def plain(module: Classifier, **options: Any) -> Trainer:
    fitter = trainer("auto", 1, use_distributed_sampler=False, **(OPTIONS | options))
    fitter.fit(module, data(), data(8, 5))
    return fitter


def staged(module: Any, strategy: PipelineStrategy, path: Any = None, **options: Any) -> Trainer:
    fitter = trainer(strategy, 2, use_distributed_sampler=False, **(OPTIONS | options))
    fitter.fit(module, data(), data(8, 5), ckpt_path=path)
    return fitter

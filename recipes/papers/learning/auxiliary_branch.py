"""``dopt recipes run learning/auxiliary_branch``: YOLOv9's branch that exists in training only.

A detector names and locates one digit on a noisy canvas. In training a second backbone reads the canvas, too. After each of its
three stages it adds projections of the detector's stages of that depth and deeper. Its own head's loss counts 0.25. Nothing is
detached, so this loss trains the detector's backbone through the projections. Prediction does not run the branch.

Source: Wang, Yeh and Liao, "YOLOv9: Learning What You Want to Learn Using Programmable Gradient Information", arXiv 2402.13616.
Reconstructed from a description. A small ResNet of timm stands in for GELAN, and a choice among cells and classes for boxes;
:mod:`~lightning_dopt.recipes.papers.learning.detector` has both.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any, Literal

import timm
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, interpolate
from torch.utils.data import DataLoader, TensorDataset

from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import LightningDataModule, LightningModule

from ..digits import CLASSES, digits
from ..experiment import Row, command, fit
from .schedule import decaying

CANVAS, CELLS = 24, 6
Auxiliary = Literal["none", "heads", "branch"]


def canvases(split: Literal["train", "test"], copies: int) -> TensorDataset:
    """Return canvases with each digit at ``copies`` random places, the labels, and the cells of the digits' centers."""
    pixels, labels = (part.repeat_interleave(copies, 0) for part in digits(split))
    generator = torch.Generator().manual_seed(int(split == "test"))
    pictures = 0.1 * torch.randn(len(labels), 1, CANVAS, CANVAS, generator=generator)
    corners = torch.randint(CANVAS - 8, (len(labels), 2), generator=generator)
    rows, columns = (corners[:, :, None] + torch.arange(8)).unbind(1)
    pictures[torch.arange(len(labels))[:, None, None], 0, rows[:, :, None], columns[:, None]] += pixels.view(-1, 8, 8)
    row, column = ((corners + 4) * CELLS // CANVAS).unbind(1)
    return TensorDataset(pictures, labels, row * CELLS + column)


class Canvases(LightningDataModule):
    """Batches of canvases, labels and cells; ``batch_size`` counts per rank."""

    def __init__(self, batch_size: int = 32) -> None:
        super().__init__()
        self.batch_size = batch_size

    def train_dataloader(self) -> DataLoader:
        """Each training digit at eight places."""
        return DataLoader(canvases("train", 8), self.batch_size, shuffle=True, drop_last=True)

    def val_dataloader(self) -> DataLoader:
        """Each other digit at three places."""
        return DataLoader(canvases("test", 3), 540)


def backbone() -> Any:
    """Return a ResNet that gives the features of three stages, at strides 4, 8 and 16."""
    sizes = {"channels": (24, 32, 32, 32), "stem_width": 8}
    return timm.create_model("resnet10t", features_only=True, out_indices=(1, 2, 3), in_chans=1, **sizes)


class Head(nn.Module):
    """Logits for each class and cell, as the sum of one projection for each level of features."""

    def __init__(self, channels: Sequence[int], outputs: int = CLASSES) -> None:
        super().__init__()
        self.levels = nn.ModuleList(nn.Conv2d(count, outputs, 1) for count in channels)

    def forward(self, features: Sequence[Tensor], size: Sequence[int] = (CELLS, CELLS)) -> Tensor:
        """Return shape (batch, outputs, *size)."""
        return torch.stack([interpolate(level(x), size) for level, x in zip(self.levels, features, strict=True)]).sum(0)


class Branch(nn.Module):
    """The second backbone with its head. It takes any model of ``timm.create_model(..., features_only=True)``.

    Args:
        second: The backbone, with as many stages as the first.
        channels: Channels of the first backbone's stages.
    """

    def __init__(self, second: Any, channels: Sequence[int]) -> None:
        super().__init__()
        own = second.feature_info.channels()
        self.backbone, self.head = second, Head(own)
        self.projections = nn.ModuleList(Head(channels[stage:], count) for stage, count in enumerate(own))

    def forward(self, pictures: Tensor, features: Sequence[Tensor]) -> Tensor:
        """Return the branch's logits, given the first backbone's features of the same images."""

        def add(stage: int, module: nn.Module, inputs: Any, output: Tensor) -> Tensor:
            return output + self.projections[stage](features[stage:], output.shape[2:])

        modules = dict(self.backbone.named_modules())
        with ExitStack() as hooks:
            for stage, name in enumerate(self.backbone.feature_info.module_name()):
                module = modules[name if name in modules else name.replace(".", "_")]  # timm flattens some models
                hooks.enter_context(module.register_forward_hook(partial(add, stage)))
            return self.head(self.backbone(pictures))


class Detector(LightningModule):
    """A backbone and a head, trained with an auxiliary loss. ``del module.auxiliary`` leaves what prediction needs.

    Args:
        auxiliary: ``"branch"`` is YOLOv9's; ``"heads"`` puts a plain head on each stage (deep supervision).
        weight: Weight of the auxiliary loss.
        lr: Adam's learning rate.

    Raises:
        ValueError: an unknown ``auxiliary``.
    """

    def __init__(self, auxiliary: Auxiliary = "branch", weight: float = 0.25, lr: float = 0.03) -> None:
        super().__init__()
        if auxiliary not in ("none", "heads", "branch"):
            raise RefusalError(f"Detector(auxiliary={auxiliary!r}): must be 'none', 'heads' or 'branch'")
        self.weight, self.lr, self.backbone = weight, lr, backbone()
        channels = self.backbone.feature_info.channels()
        self.head = Head(channels)
        self.auxiliary: Branch | nn.ModuleList = nn.ModuleList()
        if auxiliary == "branch":
            self.auxiliary = Branch(backbone(), channels)
        elif auxiliary == "heads":
            self.auxiliary = nn.ModuleList(Head([count]) for count in channels)

    def forward(self, pictures: Tensor) -> Tensor:
        """Return the logits of each class in each cell."""
        return self.head(self.backbone(pictures))

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        """Return the loss of the head, plus ``weight`` times the mean auxiliary loss."""
        pictures, labels, cells = batch
        features = self.backbone(pictures)
        if isinstance(self.auxiliary, Branch):
            others = [self.auxiliary(pictures, features)]
        else:
            others = [head([features[stage]]) for stage, head in enumerate(self.auxiliary)]
        loss = _loss(self.head(features), labels, cells)
        return loss + sum(self.weight / len(others) * _loss(logits, labels, cells) for logits in others)

    def validation_step(self, batch: list[Tensor], batch_idx: int) -> None:
        """Log ``val/loss`` and ``val/accuracy``."""
        logits = self(batch[0])
        found = {"val/loss": _loss(logits, *batch[1:]), "val/accuracy": detected(logits, *batch[1:])}
        self.log_dict(found, prog_bar=True, sync_dist=True)

    def configure_optimizers(self) -> Any:
        """Adam, with a rate that falls to zero if the Trainer has ``max_steps``."""
        return decaying(torch.optim.Adam(self.parameters(), self.lr), self.trainer.max_steps)


def _loss(logits: Tensor, labels: Tensor, cells: Tensor) -> Tensor:
    return cross_entropy(logits.flatten(1), labels * CELLS**2 + cells)


def detected(logits: Tensor, labels: Tensor, cells: Tensor) -> Tensor:
    """Return the share of canvases on which the best logit has the right class and the right cell."""
    return (logits.flatten(1).argmax(1) == labels * CELLS**2 + cells).float().mean()


def compare(seed: int, steps: int = 200, lr: float = 0.03) -> list[Row]:
    """Train the same detector from the same weights on the same batches, with each auxiliary loss.

    Args:
        seed: Seed of the weights and the batches.
        steps: Steps of training.
        lr: Adam's first learning rate.
    """
    variants: dict[str, Auxiliary] = {"none": "none", "plain heads": "heads", "YOLOv9's branch": "branch"}
    pictures, labels, cells = canvases("test", 3).tensors
    rows: list[Row] = []
    for name, auxiliary in variants.items():
        torch.manual_seed(seed)
        module = Detector(auxiliary, lr=lr)
        torch.manual_seed(seed)
        fit(module, Canvases(), steps)
        trained = sum(p.numel() for p in module.parameters())
        del module.auxiliary
        with torch.no_grad():
            right = 100 * detected(module.eval()(pictures), labels, cells).item()
        kept = sum(p.numel() for p in module.parameters())
        rows.append({"auxiliary loss": name, "% right": right, "weights in training": trained, "in prediction": kept})
    return rows


if __name__ == "__main__":
    command(compare)

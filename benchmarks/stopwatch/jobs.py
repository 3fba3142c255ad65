"""The jobs, as they were set up for one machine. A model maps a list of samples to logits and targets."""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.fine_tuning import models
from benchmarks.fine_tuning.jobs import MINILM
from benchmarks.second_machine.jobs import cifar

HELD_OUT = 500
"""The most samples of a validation."""
QUICK = "quick"
LONG_ROUNDS = "long"


@dataclass(frozen=True)
class Job:
    """A model and its data. AdamW trains it, with a learning rate that rises and falls in one cycle.

    Attributes:
        title: Name in tables.
        model: Creates the model.
        data: Returns the samples.
        rate: The peak learning rate.
        batch_size: Samples of a step, on all machines together.
        batches: Steps of an epoch.
        epochs: Each ends with a validation and a checkpoint.
    """

    title: str
    model: Callable[[], nn.Module]
    data: Callable[[], models.Data]
    rate: float
    batch_size: int = 64
    batches: int = 40
    epochs: int = 3

    @property
    def steps(self) -> int:
        """The steps of the whole fit."""
        return self.epochs * self.batches


class WholeResNet(nn.Module):
    """ResNet-18 with a new classifier. It enlarges the images to so many pixels."""

    def __init__(self, pixels: int) -> None:
        import timm

        super().__init__()
        self.pixels = pixels
        self.model = timm.create_model("resnet18.a1_in1k", pretrained=True, num_classes=10)

    def forward(self, samples: list[tuple[Tensor, Tensor]]) -> models.Prediction:
        pixels, labels = map(torch.stack, zip(*samples, strict=True))
        return self.model(functional.interpolate(pixels, size=self.pixels, mode="bilinear")), labels


@functools.cache
def _images() -> models.Data:
    parts: list[list[Any]] = [list(zip(*part, strict=True)) for part in cifar()]
    return models.Data(*parts)


JOBS = {
    "resnet": Job("ResNet-18 on CIFAR-10", functools.partial(WholeResNet, 48), _images, 1e-3),
    "minilm": Job(
        "MiniLM-L6 on TREC",
        functools.partial(models.WholeClassifier, "trec", MINILM),
        functools.partial(models.questions, "trec", MINILM),
        5e-5,
        batch_size=32,
        batches=32,
    ),
    "llama": Job(
        "a new Llama on Shakespeare", functools.partial(models.llama, 384), models.letters, 1e-3, 104, batches=100
    ),
    QUICK: Job("the ResNet with quick steps", functools.partial(WholeResNet, 32), _images, 1e-3),
}
ALL_JOBS = JOBS | {
    "narrow": Job("a narrow Llama", functools.partial(models.llama, 192), models.letters, 1e-3, 104, batches=100),
    LONG_ROUNDS: Job("the ResNet in long rounds", functools.partial(WholeResNet, 40), _images, 1e-3, epochs=6),
}
"""The two further jobs only test the forecast. They had no part in its making, and were chosen before any run."""

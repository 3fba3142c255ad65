"""The jobs on which one machine, DDP and ``slow_link`` are compared: model, batches, loss and learning rates."""

from __future__ import annotations

import functools
import gzip
import math
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import numpy
import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.second_machine import other_models
from recipes.llm import ByteGPT, TextFolder

Batch = tuple[Tensor, Tensor]
"""Inputs and targets."""
DATA = "DOPT_BENCHMARK_DATA"
"""Variable with the folder of ``tinyshakespeare/input.txt`` and ``cifar10_12k/cifar10_12k.npz``."""


@dataclass(frozen=True)
class Job:
    """A model and its data.

    Attributes:
        title: Name in tables.
        model: Creates the model, which maps inputs to logits.
        data: Returns all training and all validation samples.
        batch_size: Samples per rank and step.
        steps: Optimizer steps.
        rate: The learning rate at which the search begins.
        seeds: Number of seeds that are run at the best rate.
        unseen: Whether the job had no part in choosing the defaults of ``slow_link``.
        optimizer: ``"adamw"``, ``"sgd"`` or ``"muon"``.
        sorted_by_target: Whether each rank has its own stretch of the samples, sorted by class.
        weight_decay: That of AdamW, for matrices and tables.
        beta2: The decay of its second moment.
    """

    title: str
    model: Callable[[], nn.Module]
    data: Callable[[], tuple[Batch, Batch]]
    batch_size: int
    steps: int
    rate: float
    seeds: int = 1
    unseen: bool = False
    optimizer: str = "adamw"
    sorted_by_target: bool = False
    weight_decay: float = 0.1
    beta2: float = 0.95

    def indices(self, rank: int, ranks: int, seed: int) -> Tensor:
        """Return the samples of a rank, shape (steps, batch_size). Ranks have disjoint shares, and repeat them if they must."""
        (_, targets), _ = self.data()
        generator = torch.Generator().manual_seed(seed)
        order = torch.randperm(len(targets), generator=generator)
        if self.sorted_by_target:
            order = order[targets[order].argsort(stable=True)]
        own = order.chunk(ranks)[rank]
        needed = self.steps * self.batch_size
        epochs = [own[torch.randperm(len(own), generator=generator)] for _ in range(math.ceil(needed / len(own)))]
        return torch.cat(epochs)[:needed].view(self.steps, -1)

    def loss(self, model: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
        """Return the mean cross entropy of a batch, or the mean squared error if the targets are floats."""
        logits = model(inputs)
        if targets.is_floating_point():
            return functional.mse_loss(logits, targets)
        return functional.cross_entropy(logits.float().flatten(0, -2), targets.flatten())

    def training_loss(self, model: nn.Module, samples: Tensor) -> Tensor:
        """Return the loss of the training samples with these indices."""
        (inputs, targets), _ = self.data()
        return self.loss(model, inputs[samples], targets[samples])

    @torch.no_grad()
    def validation_loss(self, model: nn.Module) -> float:
        """Return the loss on all validation samples."""
        _, (inputs, targets) = self.data()
        model.eval()
        batches = zip(inputs.split(8 * self.batch_size), targets.split(8 * self.batch_size), strict=True)
        total = sum(float(self.loss(model, x, y)) * len(y) for x, y in batches)
        model.train()
        return total / len(targets)

    def factor(self, step: int) -> float:
        """Return the factor on the learning rate: a tenth of the steps warm up, then a cosine falls to a tenth."""
        warmup = self.steps // 10
        if step < warmup:
            return (step + 1) / warmup
        return 0.55 + 0.45 * math.cos(math.pi * (step - warmup) / (self.steps - warmup))

    def make_optimizer(self, weights: list[Tensor], rate: float) -> torch.optim.Optimizer:
        """Create the inner optimizer; matrices decay."""
        if self.optimizer == "sgd":
            return torch.optim.SGD(weights, rate, momentum=0.9)
        if self.optimizer == "muon":
            return torch.optim.Muon([p for p in weights if p.dim() == 2], rate, adjust_lr_fn="match_rms_adamw")
        groups = [
            {"params": [p for p in weights if p.dim() >= 2], "weight_decay": self.weight_decay},
            {"params": [p for p in weights if p.dim() < 2], "weight_decay": 0.0},
        ]
        return torch.optim.AdamW(groups, rate, betas=(0.9, self.beta2), fused=True)


def data_file(name: str) -> Path:
    """Return a file of the folder of the data."""
    if DATA not in os.environ:
        raise SystemExit(f"set {DATA} to the folder that holds {name}")
    return Path(os.environ[DATA], name)


def _windows(tokens: Tensor, context: int, most: int | None = None) -> Batch:
    windows = tokens.long().unfold(0, context + 1, context)
    if most is not None:
        windows = windows[:: max(1, len(windows) // most)][:most]
    return windows[:, :-1], windows[:, 1:]


@functools.cache
def _python_sources(context: int) -> tuple[Batch, Batch]:
    folder = TextFolder(context=context, max_bytes=4_000_000, val_fraction=0.006)
    folder.setup("fit")
    train, val = (loader.dataset.text for loader in (folder.train_dataloader(), folder.val_dataloader()))
    return _windows(train, context), _windows(val, context)


@functools.cache
def cifar() -> tuple[Batch, Batch]:
    """Return the normalized images of CIFAR-10."""
    arrays = numpy.load(data_file("cifar10_12k/cifar10_12k.npz"))

    def part(name: str) -> Batch:
        pictures = torch.from_numpy(arrays[f"{name}_images"]).permute(0, 3, 1, 2).contiguous()
        return (pictures / 255 - 0.45) / 0.225, torch.from_numpy(arrays[f"{name}_labels"]).long()

    return part("train"), part("test")


@functools.cache
def small_digits() -> tuple[Batch, Batch]:
    """Return MNIST at 14 by 14 pixels, as vectors."""

    def read(name: str, header: int) -> Tensor:
        content = gzip.decompress(data_file(f"mnist/{name}-ubyte.gz").read_bytes())
        return torch.frombuffer(bytearray(content), dtype=torch.uint8, offset=header)

    def part(name: str) -> Batch:
        images = read(f"{name}-images-idx3", 16).view(-1, 1, 28, 28) / 255
        return functional.avg_pool2d(images, 2).flatten(1), read(f"{name}-labels-idx1", 8).long()

    return part("train"), part("t10k")


@functools.cache
def _contexts() -> tuple[Batch, Batch]:
    return other_models.contexts(data_file("tinyshakespeare/input.txt").read_text())


class _Logits(nn.Module):
    """A model of ``transformers`` as a function of tokens."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model.train()

    def forward(self, tokens: Tensor) -> Tensor:
        return self.model(input_ids=tokens, use_cache=False).logits


def _vit() -> nn.Module:
    from timm.models.vision_transformer import VisionTransformer

    return VisionTransformer(img_size=32, patch_size=8, num_classes=10, embed_dim=64, depth=4, num_heads=2, mlp_ratio=2)


def _convnet() -> nn.Module:
    layers: list[nn.Module] = []
    for before, after in ((3, 16), (16, 32), (32, 64), (64, 64)):
        layers += [nn.Conv2d(before, after, 3, 2, 1, bias=False), nn.GroupNorm(4, after), nn.ReLU()]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(256, 10))


_SMALL_GPT = functools.partial(ByteGPT, n_layer=2, n_head=2, n_embd=64, context=32)
_SHORT_SOURCES = functools.partial(_python_sources, 32)

JOBS = {
    "small_gpt": Job("a two-layer GPT", _SMALL_GPT, _SHORT_SOURCES, 4, 600, 3e-3, seeds=3),
    "vit": Job("a small ViT, CIFAR-10", _vit, cifar, 16, 300, 1.5e-3, seeds=3),
    "sgd": Job("a ConvNet with SGD", _convnet, cifar, 16, 300, 2.5e-2, seeds=3, optimizer="sgd"),
    "non_iid": Job("a ConvNet, five classes a rank", _convnet, cifar, 16, 300, 3e-3, seeds=3, sorted_by_target=True),
    "muon": Job("the two-layer GPT with Muon", _SMALL_GPT, _SHORT_SOURCES, 4, 600, 6e-3, optimizer="muon"),
    "ratings": Job(
        "a recommender with two tables", other_models.Recommender, other_models.ratings, 256, 480, 4e-2, seeds=3
    ),
    "regression": Job("an MLP regression", other_models.mlp, other_models.table, 32, 800, 2e-2, seeds=3),
    "graphs": Job(
        "a graph network", other_models.GraphNetwork, other_models.graphs, 16, 600, 1e-2, seeds=3, unseen=True
    ),
    "words": Job(
        "word vectors, Shakespeare", other_models.word_vectors, _contexts, 128, 600, 4e-2, seeds=3, unseen=True
    ),
}

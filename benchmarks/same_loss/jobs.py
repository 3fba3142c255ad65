"""The jobs, as modules and data for ``dopt.compare``. A further job is one entry of :data:`JOBS`."""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

import lightning as L  # noqa: N812
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from benchmarks.second_machine import other_models
from benchmarks.second_machine.jobs import Batch, _Logits, _windows, cifar, data_file
from lightning_dopt.optim import Combined

MACHINES = 4
WARMUP = 20


@dataclass(frozen=True)
class Job:
    """A model, its data, and the loss to reach.

    Attributes:
        title: Name in tables.
        model: Creates the model, which maps inputs to logits or numbers.
        data: Returns all training and all validation samples.
        batch_size: Samples of a machine in one pass.
        target: The validation loss at which a run ends.
        lr: The learning rate at which the search begins.
        machines: The replicas, each with a batch of its own.
        accumulated: The numbers of passes in an optimizer step that the baselines try.
        weight_decay: That of AdamW, for matrices and tables.
        beta2: The decay of its second moment.
        most_steps: A run that needs more has failed.
        validate_every: Steps between two validations, without accumulation.
        mostly_tables: Whether most weights lie in embedding tables, which a forecast cannot see from their shapes.
        with_muon: Whether torch's Muon trains the matrices of the blocks, with updates as large as AdamW's.
    """

    title: str
    model: Callable[[], nn.Module]
    data: Callable[[], tuple[Batch, Batch]]
    batch_size: int
    target: float
    lr: float
    machines: int = MACHINES
    accumulated: tuple[int, ...] = (1, 3, 9)
    weight_decay: float = 0.1
    beta2: float = 0.95
    most_steps: int = 1200
    validate_every: int = 24
    mostly_tables: bool = False
    with_muon: bool = False


@functools.cache
def shapes_of(job: Job) -> dict[str, tuple[int, ...]]:
    """Return the shapes of the trained weights."""
    return {name: tuple(weight.shape) for name, weight in job.model().named_parameters() if weight.requires_grad}


class Module(L.LightningModule):
    """Trains at a constant learning rate, after a warm-up."""

    def __init__(self, job: Job, lr: float) -> None:
        super().__init__()
        self.job = job
        self.lr = lr
        self.model = job.model()

    def training_step(self, batch: Batch) -> Tensor:
        inputs, targets = batch
        if targets.is_floating_point():
            return functional.mse_loss(self.model(inputs), targets)
        return functional.cross_entropy(self.model(inputs).flatten(0, -2), targets.flatten())

    def validation_step(self, batch: Batch) -> None:
        self.log("loss", self.training_step(batch), batch_size=len(batch[0]))

    def configure_optimizers(self) -> Any:
        named = {name: weight for name, weight in self.named_parameters() if weight.requires_grad}
        of_muon = [name for name in named if self.job.with_muon and name.endswith("_proj.weight")]
        matrices = [named.pop(name) for name in of_muon]
        trained = named.values()
        groups = [
            {"params": [weight for weight in trained if weight.dim() > 1], "weight_decay": self.job.weight_decay},
            {"params": [weight for weight in trained if weight.dim() < 2], "weight_decay": 0.0},
        ]
        optimizer: Optimizer = torch.optim.AdamW(groups, self.lr, betas=(0.9, self.job.beta2), fused=True)
        if matrices:
            muon = torch.optim.Muon(matrices, self.lr, self.job.weight_decay, adjust_lr_fn="match_rms_adamw")
            optimizer = Combined(muon, optimizer)
        warmup = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min(1.0, (step + 1) / WARMUP))
        return [optimizer], [{"scheduler": warmup, "interval": "step"}]


class Data(L.LightningDataModule):
    """Draws the samples of each step with replacement. For a seed they are the same, however many ranks divide them."""

    def __init__(self, job: Job, accumulated: int) -> None:
        super().__init__()
        self.job = job
        self.accumulated = accumulated

    def train_dataloader(self) -> DataLoader:
        assert self.trainer is not None
        training, _ = self.job.data()
        shape = (self.trainer.max_steps, self.job.machines * self.accumulated * self.job.batch_size)
        parts = torch.randint(len(training[0]), shape).chunk(self.trainer.world_size, 1)
        return _loader(training, parts[self.trainer.global_rank])

    def val_dataloader(self) -> DataLoader:
        _, validation = self.job.data()
        return _loader(validation, torch.arange(len(validation[0])).split(16 * self.job.batch_size))


def _loader(samples: Batch, batches: Any) -> DataLoader:
    """Gather each batch at once, since single samples would take longer than the steps of these models."""
    return DataLoader(batches, collate_fn=lambda indices: [each[indices[0]] for each in samples])


@functools.cache
def _characters() -> tuple[Batch, Batch]:
    text = torch.frombuffer(bytearray(data_file("tinyshakespeare/input.txt").read_bytes()), dtype=torch.uint8)
    _, tokens = text.unique(return_inverse=True)
    training, validation = tokens.tensor_split([len(tokens) * 9 // 10])
    return _windows(training, 16), _windows(validation, 16, most=256)


def _llama(width: int = 64, hidden: int = 128) -> nn.Module:
    from transformers import LlamaConfig, LlamaForCausalLM

    sizes: dict[str, Any] = {"vocab_size": 65, "hidden_size": width, "intermediate_size": hidden}
    return _Logits(LlamaForCausalLM(LlamaConfig(num_hidden_layers=1, num_attention_heads=width // 32, **sizes)))


@functools.cache
def _small_images() -> tuple[Batch, Batch]:
    """CIFAR-10 at 16 by 16 pixels. The training images also come mirrored."""
    (images, labels), (held_images, held_labels) = cifar()
    training = functional.avg_pool2d(torch.cat([images, images.flip(3)]), 2), labels.repeat(2)
    return training, (functional.avg_pool2d(held_images[:1024], 2), held_labels[:1024])


def _convnet() -> nn.Module:
    layers: list[nn.Module] = []
    for before, after in ((3, 16), (16, 32), (32, 64)):
        layers += [nn.Conv2d(before, after, 3, 2, 1, bias=False), nn.GroupNorm(4, after), nn.ReLU()]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(256, 10))


JOBS = {
    "llama": Job("Llama", _llama, _characters, 8, target=2.22, lr=4e-3),
    "convnet": Job("ConvNet", _convnet, _small_images, 16, target=1.52, lr=8e-3),
    "recommender": Job(
        "recommender",
        other_models.Recommender,
        other_models.ratings,
        256,
        target=0.16,
        lr=2e-2,
        weight_decay=0.01,
        beta2=0.999,
        mostly_tables=True,
    ),
}
JOBS["llama on 16"] = replace(JOBS["llama"], title="Llama on 16", machines=16, accumulated=(1, 3), validate_every=12)
JOBS["llama with muon"] = replace(JOBS["llama"], title="Llama with Muon", lr=8e-3, accumulated=(1, 3), with_muon=True)

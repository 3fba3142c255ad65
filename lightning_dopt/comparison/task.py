"""The module, data and ranks that all methods share. Simulated and real ranks make their copies in the same way."""

from __future__ import annotations

import copy
import inspect
import math
import random
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from lightning_dopt._utils.random import key
from lightning_dopt.comm import Link
from lightning_dopt.data.module import Partition, PartitionedDataModule
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import LightningDataModule, LightningModule, is_overridden

LR_NAMES = ("lr", "learning_rate")
EPOCH, BATCH, VALIDATION = range(3)
"""The occasions at which a rank is seeded, so that its random numbers do not depend on the loop around it."""


class Loaders(LightningDataModule):
    """A data module with given loaders."""

    def __init__(self, train: Any, val: Any = None) -> None:
        super().__init__()
        self.train = train
        self.val = val

    def train_dataloader(self) -> Any:
        """Return the first loader."""
        return self.train

    def val_dataloader(self) -> Any:
        """Return the second loader."""
        return self.val


@dataclass(frozen=True)
class Task:
    """The arguments of :func:`compare` that decide every run."""

    module: Callable[..., LightningModule] | LightningModule
    data: LightningDataModule | None
    ranks: int
    partition: Partition | None
    alpha: float
    link: Link
    step_seconds: float
    validations: int
    trainer: Mapping[str, Any]

    def make_module(self, lr: float | None, seed: int) -> LightningModule:
        """Create a replica. ``lr=None`` keeps the module's learning rate."""
        seed_all(seed)
        if isinstance(self.module, LightningModule):
            return _copy_with(self.module, lr)
        module = self.module() if lr is None else self.module(**{_lr_argument(self.module): lr})
        if not isinstance(module, LightningModule):
            raise RefusalError(f"compare(module=...): must return a LightningModule, not {type(module).__name__}")
        return module

    def make(self, lr: float | None, seed: int) -> tuple[LightningModule, LightningDataModule | None]:
        """Create a rank's module and data, with a ``train_dataloader`` that returns the rank's part."""
        module = self.make_module(lr, seed)
        data = copy.deepcopy(self.data)
        source: Any = module if data is None else data
        for hook, owner in (("train_dataloader", source), ("val_dataloader", source), ("validation_step", module)):
            if not is_overridden(hook, owner):
                raise RefusalError(f"compare(module=..., data=...): {type(owner).__name__} needs a {hook}")
        # A wrapper around the data module would hide it from code that reads `trainer.datamodule`.
        source.train_dataloader = partial(self._part, source.train_dataloader, source, seed)
        return module, data

    def _part(self, whole: Callable[[], Any], source: Any, seed: int) -> Any:
        loader = whole()
        is_divided = _divides_itself(loader) or self.trainer.get("use_distributed_sampler") is False
        if self.partition is None and is_divided:
            return loader
        partitioned = PartitionedDataModule(Loaders(loader), self.partition or "iid", self.alpha, seed)
        partitioned.trainer = source.trainer
        return partitioned.train_dataloader()


@dataclass(frozen=True)
class Job:
    """One run of a task."""

    task: Task
    strategy: Any
    lr: float | None
    seed: int
    steps: int

    @property
    def validated_steps(self) -> set[int]:
        """Evenly spaced steps, with the last one."""
        count = self.task.validations
        return {math.ceil(self.steps * k / count) for k in range(1, count + 1)}


def seed_all(seed: int, *occasion: int) -> None:
    """Seed the global generators. Unlike Lightning's function, it leaves no variable in the environment."""
    if occasion:
        seed = key(seed, *occasion)
    random.seed(seed)
    if "numpy" in sys.modules:
        sys.modules["numpy"].random.seed(seed % 2**32)
    if occasion:
        torch.default_generator.manual_seed(seed)  # torch.manual_seed takes as long as a small step
    else:
        torch.manual_seed(seed)


def _divides_itself(loader: object) -> bool:
    """Return whether Lightning would leave it to the loader to give each rank other samples."""
    if not isinstance(loader, DataLoader):
        return False
    return isinstance(loader.sampler, DistributedSampler) or isinstance(loader.dataset, IterableDataset)


def _lr_argument(make: Callable[..., Any]) -> str:
    parameters = inspect.signature(make).parameters
    for name in LR_NAMES:
        if name in parameters:
            return name
    if any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values()):
        return "lr"
    raise RefusalError("compare(lr=...): the module takes no lr or learning_rate; pass lambda lr: Module(...)")


def _copy_with(module: LightningModule, lr: float | None) -> LightningModule:
    """Copy a module, and set its learning rate where Lightning's tuner would."""
    module = copy.deepcopy(module)
    if lr is None:
        return module
    places = [(owner, name) for owner in (vars(module), module.hparams) for name in LR_NAMES if name in owner]
    if not places:
        raise RefusalError("compare(lr=...): the module has no lr or learning_rate; pass lambda lr: Module(...)")
    for owner, name in places:
        owner[name] = lr
    return module

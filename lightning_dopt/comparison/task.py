"""The module, data and ranks that all methods share. Simulated and real ranks make their copies in the same way."""

from __future__ import annotations

import copy
import inspect
import math
import random
import sys
import warnings
from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from lightning_dopt._utils.random import key
from lightning_dopt.checkpoints.rng import RandomStream
from lightning_dopt.comm import Link
from lightning_dopt.comparison.rounds import round_ends
from lightning_dopt.data.module import Partition, labels_of, parts_of, replica_of, shuffles
from lightning_dopt.data.sampler import PartitionSampler, common_length
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import Callback, LightningDataModule, LightningModule, update_dataloader

TEST = "test/"
"""Stands before the metrics of the test data."""
LR_NAMES = ("lr", "learning_rate")
EPOCH, BATCH, VALIDATION, LOADER = range(4)
"""The occasions at which a rank is seeded, so that its random numbers do not depend on the loop around it."""


class Loaders(LightningDataModule):
    """A data module with given loaders."""

    def __init__(self, train: Any, val: Any = None, test: Any = None) -> None:
        super().__init__()
        self.train = train
        self.val = val
        self.test = test

    def train_dataloader(self) -> Any:
        """Return the first loader."""
        return self.train

    def val_dataloader(self) -> Any:
        """Return the second loader."""
        return self.val

    def test_dataloader(self) -> Any:
        """Return the third loader."""
        return self.test


@dataclass(frozen=True)
class Task:
    """The arguments of :func:`compare` that decide every run."""

    module: Callable[..., LightningModule] | LightningModule
    data: LightningDataModule | None
    ranks: int
    partition: Partition | list[Tensor] | None
    alpha: float
    link: Link
    step_seconds: float
    validations: int
    trainer: Mapping[str, Any]
    local_epochs: Sequence[int] = ()
    """Those of each rank, or none."""
    test: bool = False
    device: str = "cpu"
    has_own_data: bool = False
    """Whether the ranks load different training samples by themselves."""
    average_weights: bool = False
    labels: str | None = None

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
        # A wrapper around the data module would hide it from code that reads `trainer.datamodule`.
        whole = source.train_dataloader
        division = Division(self, seed)
        source.train_dataloader = lambda: division.loader(seeded_call(whole, seed), *replica_of(source.trainer))
        source.val_dataloader = partial(seeded_call, source.val_dataloader, seed)
        return module, data


class Division:
    """Divides the training data of one run among its replicas."""

    def __init__(self, task: Task, seed: int) -> None:
        self.task = task
        self.seed = seed
        self._parts: dict[tuple[int, int], tuple[list[Tensor], int]] = {}

    def leaves_alone(self, loader: Any) -> bool:
        """Return whether a loader has only its rank's samples."""
        task = self.task
        is_declared = task.trainer.get("use_distributed_sampler") is False
        return task.partition is None and (task.has_own_data or is_declared or _divides_itself(loader))

    def loader(self, whole: Any, replica: int, replicas: int) -> Any:
        """Return a loader with the part of a replica."""
        if self.leaves_alone(whole):
            own = getattr(whole, "sampler", None)
            if self.task.local_epochs and type(own) is PartitionSampler:  # it would fill a small part up
                return update_dataloader(whole, PartitionSampler(own.indices, own.seed, own.shuffle))
            return whole
        shuffle = shuffles(whole)
        sizes = (len(whole.dataset), replicas)
        if sizes not in self._parts:
            parts = self._divide(whole.dataset, replicas)
            self._parts[sizes] = (parts, common_length(parts))
        parts, length = self._parts[sizes]
        if self.task.local_epochs:
            length = len(parts[replica])
        return update_dataloader(
            whole, PartitionSampler(parts[replica], self.seed * replicas + replica, shuffle, length)
        )

    def _divide(self, dataset: Any, replicas: int) -> list[Tensor]:
        partition = self.task.partition or "iid"
        if isinstance(partition, str):
            labels = self._labels(dataset) if partition in ("dirichlet", "routed") else None
            return parts_of(len(dataset), replicas, partition, self.task.alpha, self.seed, labels)
        if len(partition) != replicas or max(int(part.max()) for part in partition) >= len(dataset):
            raise RefusalError(f"compare(partition=...): needs {replicas} lists of indices below {len(dataset)}")
        return partition

    def _labels(self, dataset: Any) -> Tensor:
        name = self.task.labels
        if name is None and self.task.partition == "routed":
            with suppress(RefusalError):
                return labels_of(dataset, "routes")
            warnings.warn(
                "compare(partition='routed'): the data set has no attribute routes, so each class is a route; "
                "set labels to the attribute with the route of every sample",
                stacklevel=1,
            )
        try:
            return labels_of(dataset, name)
        except RefusalError as error:
            raise RefusalError(str(error).replace("PartitionedDataModule", "compare")) from None


@dataclass(frozen=True)
class Job:
    """One run of a task."""

    task: Task
    strategy: Any
    lr: float | None
    seed: int
    steps: int
    shares_replicas: bool = True
    """Whether clients may use one replica in turn."""
    callback: Callback | None = None
    """That of the method, besides those of the task."""

    @property
    def validated_steps(self) -> set[int]:
        """Evenly spaced steps, each put off to the end of its round, and the last one."""
        count = min(self.task.validations, self.steps)
        even = {math.ceil(self.steps * k / count) for k in range(1, count + 1)}
        ends = list(round_ends(self.strategy, self.steps))
        if not ends:
            return even
        ends.append(self.steps)
        return {ends[bisect_left(ends, step)] for step in even}


def seeded_call(hook: Callable[[], Any], seed: int) -> Any:
    """Ask for a loader, with the same random numbers on all ranks and at any time."""
    with RandomStream().active():
        seed_all(seed, LOADER)
        return hook()


def test_loader(trainer: Any, seed: int) -> Any:
    """Set the test data of a rank up, and return their loader."""
    if trainer.datamodule is None:
        return seeded_call(trainer.lightning_module.test_dataloader, seed)
    seeded_call(partial(trainer.datamodule.setup, "test"), seed)
    return seeded_call(trainer.datamodule.test_dataloader, seed)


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

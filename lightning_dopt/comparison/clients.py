"""The data of simulated ranks. What a data module loads without asking for the rank is loaded once, and shared."""

from __future__ import annotations

import copy
import math
import statistics
from collections.abc import Iterator, Sized
from contextlib import suppress
from functools import cached_property
from itertools import islice
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, IterableDataset, Sampler

from lightning_dopt.checkpoints.resumable_loader import SeededLoader
from lightning_dopt.checkpoints.rng import rng_state, set_rng_state
from lightning_dopt.comparison.limits import NeedsRealRanks, without_collectives
from lightning_dopt.comparison.simulated_trainer import SimulatedTrainer
from lightning_dopt.comparison.task import EPOCH, Division, Job, seed_all, seeded_call
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import LightningDataModule, LightningModule, is_overridden, set_sampler_epoch
from lightning_dopt.strategies.replica.data_sizes import samples_of

_MANY = 64
"""A container with more entries is taken for samples or their names."""
_WITH_STATE = (LightningDataModule, DataLoader, Dataset, Sampler)


class Size(NamedTuple):
    """A rank's training samples, and the optimizer steps of one pass over its loader."""

    samples: int
    steps: int


class Clients:
    """Gives each rank of a run its data module and its loaders, once it needs them."""

    def __init__(self, job: Job) -> None:
        self.job = job
        self.division = Division(job.task, job.seed)
        self.shared_loaders: dict[str, Any] = {}
        """By their hooks, the loaders that do not depend on the rank."""
        self._data: Any = None
        if job.task.data is not None:
            # Open files cannot be copied; each rank then opens its own.
            with suppress(NeedsRealRanks, _CannotCopyError), without_collectives():
                self._load_once(job.task.data)

    def _load_once(self, given: LightningDataModule) -> None:
        job = self.job
        job.task.make_module(job.lr, job.seed)  # the random numbers of `setup` follow those of the module
        # `setup` may change the samples in place, and the next run needs them as they were.
        data: Any = copy.deepcopy(given) if is_overridden("setup", given) else sharing_samples(given)
        data.trainer = SimulatedTrainer(job)
        data.setup("fit")
        self._random = rng_state()
        loaders = {}
        for hook in ("train_dataloader", "val_dataloader"):
            with suppress(NeedsRealRanks):
                loaders[hook] = seeded_call(getattr(data, hook), job.seed)
        data.trainer = None
        self._data, self.shared_loaders = sharing_samples((data, loaders))

    def trainer(self, rank: int, module: LightningModule | None = None) -> SimulatedTrainer:
        """Set a rank up, with a new module or with one that another rank has used."""
        job = self.job
        is_new = module is None
        if is_new or self._data is None:
            new = job.task.make_module(job.lr, job.seed)
            module = new if is_new else module
        assert module is not None
        data = copy.deepcopy(job.task.data) if self._data is None else sharing_samples(self._data)
        trainer = SimulatedTrainer(job, rank, module, data)
        with without_collectives():
            if data is not None and self._data is None:
                data.setup("fit")
            elif data is not None and is_new:
                set_rng_state(self._random)
            if is_new:
                module.setup("fit")
        return trainer

    def loader(self, trainer: SimulatedTrainer, hook: str) -> Any:
        """Return what a hook of a rank's data returns."""
        if hook in self.shared_loaders:
            return sharing_samples(self.shared_loaders[hook])
        with without_collectives():
            return seeded_call(getattr(trainer.owners[0], hook), self.job.seed)

    def batches(self, trainer: SimulatedTrainer) -> Batches:
        """Return a rank's part of the training data."""
        return self._batches(self.loader(trainer, "train_dataloader"), trainer.global_rank)

    def _batches(self, whole: Any, rank: int) -> Batches:
        return Batches(self.job, rank, self.division.loader(whole, rank, self.job.task.ranks))

    @cached_property
    def sizes(self) -> list[Size]:
        """Those of all ranks."""
        ranks = range(self.job.task.ranks)
        if "train_dataloader" in self.shared_loaders:
            return [self._batches(self.shared_loaders["train_dataloader"], rank).size for rank in ranks]
        return [self.batches(self.trainer(rank)).size for rank in ranks]

    @cached_property
    def local_steps(self) -> list[int]:
        """The steps of each rank in a round, with ``local_epochs``; otherwise empty."""
        epochs = self.job.task.local_epochs
        return [each * size.steps for each, size in zip(epochs, self.sizes, strict=True)] if epochs else []

    @cached_property
    def steps_per_epoch(self) -> int:
        """The epoch of the schedulers, which all ranks share: the mean pass, or with ``local_epochs`` a round."""
        return max(self.local_steps, default=0) or math.ceil(statistics.mean(size.steps for size in self.sizes))


class Batches:
    """The batches of a rank, by the number of its step."""

    def __init__(self, job: Job, rank: int, loader: Any) -> None:
        self.loader = seeded(loader, "train_dataloader")
        self._seed = job.seed
        self._rank = rank
        self._per_step = job.task.trainer.get("accumulate_grad_batches", 1)
        self.size = Size(samples_of(loader), math.ceil(len(loader) / self._per_step))
        self.epoch = -1
        self._next = 0
        self._batches: Iterator[tuple[int, Any]] = iter(())

    def of_step(self, step: int) -> list[tuple[int, Any]]:
        """Return the batches of a later step, each with its index in the epoch. The last step of an epoch may have fewer."""
        epoch, place = divmod(step, self.size.steps)
        if epoch != self.epoch:
            self.epoch = epoch
            self._next = 0
            seed_all(self._seed, EPOCH, self._rank, epoch)
            set_sampler_epoch(self.loader, epoch)
            self._batches = enumerate(self.loader)
        # A real rank would have read these while it was not drawn.
        skipped = (place - self._next) * self._per_step
        self._next = place + 1
        return list(islice(self._batches, skipped, skipped + self._per_step))


def seeded(loader: object, hook: str) -> SeededLoader:
    """Give a loader its own random numbers, as the strategies do."""
    if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        raise NeedsRealRanks(f"{hook} returns something else than one map-style DataLoader")
    if len(loader) == 0:
        raise RefusalError(f"compare(data=...): {hook} has no batch for a rank; use fewer ranks or smaller batches")
    return SeededLoader(loader, lambda _: (object(), torch.get_rng_state()))


class _CannotCopyError(TypeError):
    pass


def sharing_samples(value: Any) -> Any:
    """Copy data modules, loaders and data sets with their counters and generators, but not the samples that they hold."""
    shared: dict[int, Any] = {}
    seen: set[int] = set()
    waiting = [value]
    while waiting:
        part = waiting.pop()
        if id(part) in seen or isinstance(part, str | int | float | type | nn.Module | None):
            continue
        seen.add(id(part))
        if isinstance(part, _WITH_STATE):
            waiting += vars(part).values()
        elif isinstance(part, Tensor | np.ndarray) or (isinstance(part, Sized) and len(part) > _MANY):
            shared[id(part)] = part
        elif isinstance(part, list | tuple | dict):
            waiting += part.values() if isinstance(part, dict) else part
    try:
        return copy.deepcopy(value, shared)
    except TypeError as error:
        raise _CannotCopyError(str(error)) from error

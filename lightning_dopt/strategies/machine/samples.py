"""Hash the samples of a Trainer's loaders before they are collated, when each can still be told from the others."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from lightning_dopt._utils.patch import wrap
from lightning_dopt.checkpoints.resumable_loader import unwrapped
from lightning_dopt.strategies.machine.datasets import hash_of_sample, keyed_hash

FIRST = 16
"""The number of first samples by which machines compare their batches."""
TRAINED, VALIDATED = 16_384, 256
"""How many of the lowest hashes stand for the training samples, and for the validation samples."""
_PLACES = 65_536


class SampleHashes:
    """The first hashes of some loaders, and the lowest one for each of many places. Workers write to the same memory."""

    def __init__(self, key: str, is_on: bool) -> None:
        self._key = key
        self.memory = torch.zeros(1 + FIRST + _PLACES, dtype=torch.int64, device="cpu")
        self.switch(is_on)

    def switch(self, is_on: bool) -> None:
        """Begin or stop to hash."""
        self.memory[0] = is_on

    def add(self, samples: list[Any]) -> None:
        """Note the samples of a batch. Workers may overwrite each other's, which only leaves a sample out."""
        memory = self.memory.numpy()
        if not memory[0]:
            return
        first, places = memory[1:-_PLACES], memory[-_PLACES:]
        is_first_worker = not getattr(get_worker_info(), "id", 0)
        for value in filter(None, (hash_of_sample(self._key, sample) for sample in samples)):
            if is_first_worker and not first[-1]:
                first[first.argmin()] = value
            if not 0 < places[value % _PLACES] < value:
                places[value % _PLACES] = value

    @property
    def first(self) -> list[int]:
        """Up to :data:`FIRST` hashes."""
        return list(filter(None, self.memory[1:-_PLACES].tolist()))

    def take(self, count: int) -> Tensor:
        """Return the lowest hashes since the last call; none if all samples look alike."""
        places = self.memory[-_PLACES:]
        found = places[places > 0].sort().values[:count].clone()
        places.zero_()
        return found if len(found) > 1 else found[:0]


class _Collate:
    """Stands for the collate function of a loader."""

    def __init__(self, collate: Callable[[Any], Any], hashes: SampleHashes) -> None:
        self._collate = collate
        self._hashes = hashes

    def __call__(self, samples: Any) -> Any:
        if isinstance(samples, list):  # a data set may fetch a batch as a whole
            self._hashes.add(samples)
        return self._collate(samples)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._collate, name)


class SampleWatch:
    """The samples of one rank, hashed with the ``key`` of its run."""

    def __init__(self, key: str) -> None:
        self._key = key
        self.training = SampleHashes(key, is_on=False)
        self.validation = SampleHashes(key, is_on=True)
        self.is_private = False
        """Whether the other machines must not learn hashes of these samples."""
        self.validates = self.reloads = False
        self.validation_is_new = True
        """Whether the samples of the present validation loaders have not been taken yet. The same on all ranks."""
        self._batches: list[int] = []
        self._loaders: WeakSet[Any] = WeakSet()

    def attach(self, trainer: Any, patches: ExitStack) -> None:
        """Watch the loaders that a Trainer sets up, until ``patches`` is closed."""

        def process(original: Callable[[Any], Any], given: Any) -> Any:
            processed = original(given)
            loader = unwrapped(processed)
            if trainer.validating and self.reloads:
                self.take_validation()  # drops those of the sanity check
                self.validation.switch(True)
                self.validation_is_new = True
            if isinstance(loader, DataLoader) and loader.batch_sampler is not None:
                hashes = self.validation if trainer.validating or trainer.sanity_checking else self.training
                if hashes is self.training and isinstance(loader.dataset, IterableDataset):
                    hashes.switch(True)  # Lightning reads a batch of a stream before training begins
                if loader.num_workers:
                    hashes.memory.share_memory_()  # type: ignore[no-untyped-call]
                _unwatch(loader)
                loader.collate_fn = _Collate(loader.collate_fn, hashes)
                self._loaders.add(loader)
            return processed

        self.validates = trainer.enable_validation
        self.reloads = trainer.reload_dataloaders_every_n_epochs > 0
        self.is_private = any(getattr(callback, "is_private", False) for callback in trainer.callbacks)
        if not self.is_private:
            wrap(patches, trainer.strategy, "process_dataloader", process)
            patches.callback(self._close)

    def take_validation(self) -> Tensor:
        """Return the lowest hashes of the present validation loaders, and hash these no more."""
        self.validation_is_new = False
        self.validation.switch(False)
        return self.validation.take(VALIDATED)

    def first_samples(self, batch: Any, epoch: int) -> str | None:
        """Take a training batch. Hash the first samples: ``None`` until they are known, and empty if they tell nothing."""
        if self.is_private:
            return ""
        first = self.training.first
        if not first:  # a loader that makes its batches by itself
            self._batches.append(hash_of_sample(self._key, batch))
        if len(first) < FIRST and len(self._batches) < 2:
            return None
        first = first or self._batches
        # A loader may give placeholders.
        return keyed_hash(self._key, (first, epoch)) if len(set(first)) > 1 else ""

    def _close(self) -> None:
        self.training.switch(False)
        self.validation.switch(False)
        for loader in self._loaders:
            _unwatch(loader)


def _unwatch(loader: Any) -> None:
    if isinstance(loader.collate_fn, _Collate):
        loader.collate_fn = loader.collate_fn._collate

"""A resumed epoch continues where it was, also under Lightning's own strategies, which would read it from its beginning again."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Any

from lightning.pytorch import Trainer
from torch.utils.data import DataLoader
from typing_extensions import override

from lightning_dopt.checkpoints.rank_files import RankFiles
from lightning_dopt.data import PartitionSampler


def continuing(sampler: PartitionSampler, trainer: Trainer | None, batch_size: int) -> PartitionSampler:
    """Return a sampler for training that leaves out what the epoch has trained on, unless the strategy does that."""
    if trainer is None or isinstance(trainer.strategy, RankFiles):
        return sampler
    return SkippingTrained(sampler, trainer, batch_size)


def loader_class(sampler: PartitionSampler) -> type[DataLoader[Any]]:
    """Return the class of loader to use with this sampler, if the loader has worker processes."""
    if isinstance(sampler, SkippingTrained):
        return _LazyLoader
    return DataLoader


class SkippingTrained(PartitionSampler):
    """A sampler for training that leaves out what the epoch has trained on."""

    def __init__(self, sampler: PartitionSampler, trainer: Trainer, batch_size: int) -> None:
        super().__init__(sampler.indices, sampler.seed, sampler.shuffle, sampler.length)
        self._progress = trainer.fit_loop.epoch_loop.batch_progress
        self._batch_size = batch_size

    @override
    def __iter__(self) -> Iterator[int]:
        # As a generator, this runs at the first batch. Lightning calls `iter` before it restores its counters and the epoch.
        trained = self._progress.current.ready * self._batch_size
        yield from islice(super().__iter__(), trained, None)


class _LazyLoader(DataLoader[Any]):
    """Starts its processes at the first batch: they ask the sampler for indices at once."""

    @override
    def __iter__(self) -> Iterator[Any]:  # type: ignore[override]
        yield from super().__iter__()

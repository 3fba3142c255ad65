"""The loader both data modules use: samples live in memory and are fetched a whole batch at a time."""

from __future__ import annotations

import os
import sys
from typing import Any

from torch.utils.data import DataLoader, Dataset, Sampler


def as_fetched(batch: Any) -> Any:
    """The collate function of data sets with a ``__getitems__`` that returns a batch, not a list of samples."""
    return batch


def start_method(num_workers: int) -> str | None:
    """Return the ``multiprocessing_context`` of a loader.

    From Python 3.14 on, the default on Linux is a fork server. Each worker would then import torch again and get a copy of
    the data set, and that in every epoch unless it is persistent.
    """
    if num_workers > 0 and sys.platform == "linux":
        return "fork"
    return None


def default_workers(trainer: Any) -> int:
    """Return the number of processes that load images for a rank: none for a CPU, and up to 8 otherwise."""
    if trainer.strategy.root_device.type == "cpu":
        return 0
    spare = (os.cpu_count() or 1) // trainer.num_devices - 1
    return max(0, min(8, spare))


def memory_loader(
    data: Dataset, batch_size: int, num_workers: int, sampler: Sampler[int] | None = None
) -> DataLoader[Any]:
    """A loader of ready batches: for training with ``sampler``, for validation in order without one.

    Training drops an incomplete last batch, unless it is the only one, so that all steps are equally noisy.
    """
    return DataLoader(
        data,
        batch_size=batch_size,
        sampler=sampler,
        drop_last=sampler is not None and len(sampler) >= batch_size,  # type: ignore[arg-type]
        num_workers=num_workers,
        persistent_workers=num_workers > 0,
        multiprocessing_context=start_method(num_workers),
        collate_fn=as_fetched,
    )

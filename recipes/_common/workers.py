"""Prepare data with all cores, and show the progress."""

from __future__ import annotations

import gc
import multiprocessing
import os
import sys
import warnings
from collections.abc import Callable, Iterable, Iterator
from typing import Any, TypeVar

import torch
from torch.utils.data import DataLoader, Dataset
from tqdm.auto import tqdm
from typing_extensions import override

from .loading import as_fetched

T = TypeVar("T")


class Bar(tqdm):
    """A progress bar that appears after two seconds. In a log it is written twice a minute."""

    monitor_interval = 0  # a monitor thread could have the lock at the moment when a worker is forked

    def __init__(self, *arguments: Any, delay: float = 2, **options: Any) -> None:
        super().__init__(*arguments, delay=delay, mininterval=0.2 if sys.stderr.isatty() else 30, **options)


def cores() -> int:
    """Return the cores that this process may fork workers for."""
    if not hasattr(os, "sched_getaffinity") or multiprocessing.current_process().daemon:
        return 1
    return len(os.sched_getaffinity(0))


def in_processes(work: Callable[[Any], T], items: Iterable[Any], workers: int) -> Iterator[T]:
    """Yield the result of ``work`` for each item. Only a few items are in memory at a time.

    The workers are those of a ``DataLoader``: they keep the order, report a crash, and end when their parent is killed.
    """
    if workers < 2:
        yield from map(work, items)
        return
    loader: Any = DataLoader(
        _Results(work),
        batch_size=None,
        sampler=items,
        num_workers=workers,
        collate_fn=as_fetched,
        worker_init_fn=_start_worker,
        multiprocessing_context="fork",
        generator=torch.Generator(),  # else a run would draw other random numbers once its data are cached
    )
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*is multi-threaded, use of fork")
        results = iter(loader)
    for result in results:
        if isinstance(result, ValueError | OSError):
            raise result
        yield result


def _start_worker(worker: int) -> None:
    gc.freeze()  # a collection would visit, and so copy, every object of the parent
    os.environ["TOKENIZERS_PARALLELISM"] = "false"  # the threads of the parent's pool do not exist here


class _Results(Dataset[Any]):
    """A data set that is indexed by the items.

    A refusal is returned instead of raised, since the loader would put a traceback into its text.
    """

    def __init__(self, work: Callable[[Any], Any]) -> None:
        self.work = work

    @override
    def __getitem__(self, item: Any) -> Any:
        try:
            return self.work(item)
        except (ValueError, OSError) as error:
            return error

"""Work on the records of files with all cores, in their order and with a progress bar."""

from __future__ import annotations

import multiprocessing
import os
import sys
import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice
from pathlib import Path
from typing import Any, TypeVar

import torch
from torch.utils.data import DataLoader, Dataset
from tqdm.auto import tqdm
from typing_extensions import override

from lightning_dopt.files import COMPRESSED

from ..._common.loading import as_fetched
from .files import format_of

T = TypeVar("T")
Placed = tuple[str, Any]
"""A record after its place. ``record.size`` is about its number of characters in a file."""

_BATCH = 100_000
"""Characters that a worker gets at once."""
_FEW = 8
"""Batches that are done sooner than workers have started."""


def with_progress(files: Sequence[Path], read: Callable[[Path], Iterable[Placed]]) -> Iterator[Placed]:
    """Yield the records of files. A bar appears after two seconds; in a log it is written twice a minute."""
    # The size of a compressed or binary file does not tell how many characters it has.
    packed = any(file.suffix.lower() in COMPRESSED or format_of(file) in ("parquet", "arrow") for file in files)
    sizes = [file.stat().st_size for file in files]
    total = None if packed else sum(sizes)
    interval = 0.2 if sys.stderr.isatty() else 30
    options = {"unit": "B", "unit_scale": True, "delay": 2, "mininterval": interval}
    with _Bar(desc="tokenizing", total=total, miniters=_BATCH, **options) as bar:
        for file, left in zip(files, sizes, strict=True):
            for place, record in read(file):
                step = record.size
                if not packed:
                    step = min(step, left)
                left -= step
                bar.update(step)
                yield place, record
            if not packed:
                bar.update(left)


class _Bar(tqdm):
    monitor_interval = 0  # a monitor thread could have the lock at the moment when a worker is forked


def mapped(work: Callable[[list[Placed]], T], records: Iterable[Placed]) -> Iterator[T]:
    """Yield the result of ``work`` for each batch of records. Only a few batches are in memory at a time.

    The workers are those of a ``DataLoader``: they keep the order, report a crash, and end when their parent is killed.
    """
    batches = _batches(records)
    first = list(islice(batches, _FEW))
    workers = _cores()
    if len(first) < _FEW or workers < 2:
        yield from map(work, chain(first, batches))
        return
    loader: Any = DataLoader(
        _BatchResults(work),
        batch_size=None,
        sampler=chain(first, batches),
        num_workers=workers,
        collate_fn=as_fetched,
        worker_init_fn=_one_thread,
        multiprocessing_context="fork",
        generator=torch.Generator(),  # else a run would draw other random numbers once its tokens are cached
    )
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*is multi-threaded, use of fork")
        results = iter(loader)
    for result in results:
        if isinstance(result, ValueError):
            raise result
        yield result


def _cores() -> int:
    """Return the cores that this process may fork workers for. The one reader cannot feed more than 32."""
    if not hasattr(os, "sched_getaffinity") or multiprocessing.current_process().daemon:
        return 1
    return min(32, len(os.sched_getaffinity(0)))


def _one_thread(worker: int) -> None:
    os.environ["TOKENIZERS_PARALLELISM"] = "false"  # the threads of the parent's pool do not exist here


def _batches(records: Iterable[Placed]) -> Iterator[list[Placed]]:
    batch = []
    size = 0
    for place, record in records:
        batch.append((place, record))
        size += record.size
        if size >= _BATCH:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch


class _BatchResults(Dataset[Any]):
    """A data set that is indexed by batches of records.

    A refusal is returned instead of raised, since the loader would put a traceback into its text.
    """

    def __init__(self, work: Callable[[list[Placed]], Any]) -> None:
        self.work = work

    @override
    def __getitem__(self, batch: Any) -> Any:
        try:
            return self.work(batch)
        except ValueError as error:
            return error

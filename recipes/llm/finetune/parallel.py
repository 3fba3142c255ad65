"""Work on the records of files with all cores, in their order and with a progress bar."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate, chain, islice
from pathlib import Path
from typing import Any, TypeVar

from lightning_dopt.files import COMPRESSED

from ..._common.workers import Bar, cores, in_processes
from .files import format_of

T = TypeVar("T")
Placed = tuple[str, Any]
"""A record after its place. ``record.size`` is about its number of characters in a file."""

_BATCH = 100_000
"""Characters that a worker gets at once."""
_FEW = 8
"""Batches that are done sooner than workers have started."""


def with_progress(files: Sequence[Path], read: Callable[[Path], Iterable[Placed]]) -> Iterator[Placed]:
    """Yield the records of files."""
    # The size of a compressed or binary file does not tell how many characters it has.
    packed = any(file.suffix.lower() in COMPRESSED or format_of(file) in ("parquet", "arrow") for file in files)
    sizes = [file.stat().st_size for file in files]
    total = None if packed else sum(sizes)
    with Bar(desc="tokenizing", total=total, miniters=_BATCH, unit="B", unit_scale=True) as bar:
        for file, end in zip(files, accumulate(sizes), strict=True):
            for place, record in read(file):
                bar.update(record.size if packed else min(record.size, end - bar.n))
                yield place, record
            if not packed:
                bar.update(end - bar.n)


def mapped(work: Callable[[list[Placed]], T], records: Iterable[Placed]) -> Iterator[T]:
    """Yield the result of ``work`` for each batch of records. Only a few batches are in memory at a time."""
    batches = _batches(records)
    first = list(islice(batches, _FEW))
    workers = 1 if len(first) < _FEW else min(32, cores())  # the one reader cannot feed more
    yield from in_processes(work, chain(first, batches), workers)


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

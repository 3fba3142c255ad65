"""Counts the bytes and the waits of a process outside its plan: the start, agreements, metrics and checkpoints.

These messages use the default process group, from many places that know no ledger. So there is one tally for each process.
"""

from __future__ import annotations

import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

import torch.distributed as dist


@dataclass
class Tally:
    """The bytes that this rank has sent outside its plan in one fit, and in those that it continues."""

    bytes: int = 0
    fit: int = field(default_factory=lambda: uuid.uuid4().int >> 66)  # not from a generator that users seed
    """Identifies the fit in checkpoints."""
    before: int = 0
    """The part of :attr:`bytes` that earlier fits have sent."""
    waited: float = 0.0
    """Seconds for which this fit has waited in such collectives."""
    thread: int | None = field(default_factory=threading.get_ident)
    """The thread that trains; ``None`` while a wait of it is timed."""

    def continues(self, fit: int, nbytes: int) -> None:
        """Add the count of a checkpoint, unless this fit has saved it itself, as a tuner does."""
        if fit != self.fit:
            self.bytes += nbytes - self.before
            self.before = nbytes


_tally = Tally()


def begin() -> None:
    """Start to count for a new fit."""
    global _tally
    _tally = Tally()


def tally() -> Tally:
    """The tally of the present fit."""
    return _tally


@contextmanager
def waiting() -> Iterator[None]:
    """Count the block as a wait, if it holds up training. Blocks may be nested."""
    present = _tally
    if present.thread != threading.get_ident():
        yield
        return
    present.thread = None
    began = time.perf_counter()
    try:
        yield
    finally:
        present.waited += time.perf_counter() - began
        present.thread = threading.get_ident()


def count(nbytes: int) -> None:
    """Count bytes that this rank sends."""
    _tally.bytes += nbytes


def count_broadcast(nbytes: int, source: int, group: dist.ProcessGroup | None = None) -> None:
    """Count this rank's part in a broadcast from global rank ``source``: in a binomial tree, as gloo sends it."""
    size = dist.get_world_size(group)
    root = source if group is None else dist.get_group_rank(group, source)
    place = (dist.get_rank(group) - root) % size
    count(nbytes * sum(place < 2**k < size - place for k in range(size.bit_length())))


def count_all_reduce(nbytes: int, group: dist.ProcessGroup | None = None) -> None:
    """Count this rank's part in a ring all-reduce."""
    size = dist.get_world_size(group)
    count(2 * (size - 1) * nbytes // size)


def count_all_gather(nbytes: int, group: dist.ProcessGroup | None = None) -> None:
    """Count this rank's part in a ring all-gather of ``nbytes`` from each rank."""
    count((dist.get_world_size(group) - 1) * nbytes)

"""The order in which the machines of a hosted run read the same samples, so that none is repeated before all are read.

All machines know one order of the samples, which is closed to a ring. Machine 0 reads it forwards from the start, and machine 1
backwards. They meet when every sample has been read once, whatever their speeds, and need no message for that. Further pairs
begin halfway between the earlier ones, so they can reach samples that were read while others are not.

If the epochs are the run's, each has a ring of its own, and the calendar divides it by the machines' speeds.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from typing_extensions import override

from lightning_dopt._utils.random import key
from lightning_dopt.data.sampler import PartitionSampler
from lightning_dopt_command import atomic

WHOLE = (0.0, 1.0)
"""The share of a machine that no other has the data of."""
NOTE_EVERY = 1.0
"""Seconds between two notes of the place that a rank has reached."""


def shared_seed() -> int:
    """Return the seed of the ring, which is that of ``seed_everything``."""
    return int(os.environ.get("PL_GLOBAL_SEED", "0"))


def order_of(number: int, size: int, shuffle: bool, epoch: int = 0, share: tuple[float, float] | None = None) -> Tensor:
    """Return all samples in the order in which the machine with this number reads them, from its ``share`` of the ring on."""
    ring = torch.arange(size, device="cpu")
    if shuffle:
        seed = key(shared_seed(), epoch) if epoch else key(shared_seed())
        ring = torch.randperm(size, generator=torch.Generator().manual_seed(seed), device="cpu")
    pair, backwards = divmod(number, 2)
    # The reversed binary digits give 0, 1/2, 1/4, 3/4, 1/8, and so on.
    start = int(f"{pair:b}"[::-1], 2) * size >> pair.bit_length()
    if share is not None and share != WHOLE:  # data that count as different may still be the same
        start = round(share[backwards] * size)
    order = ring.roll(-start)
    if backwards:
        return order.flip(0)
    return order


def part_of_rank(sampler: Any, order: Tensor) -> Tensor:
    """Return the samples of the rank with this ``DistributedSampler``, in its machine's order."""
    if not isinstance(sampler, PartitionSampler):
        return order[sampler.rank % len(order) :: sampler.num_replicas]
    # The rank keeps its samples, and sorts them by their place in the machine's order.
    place = torch.empty_like(order).scatter_(0, order, torch.arange(len(order), device="cpu"))
    return sampler.indices[place[sampler.indices].argsort()]


class Bookmark:
    """How far a rank has read, in passes over its samples. It is a file, so a machine that was killed continues there.

    Args:
        path: The file, which belongs to one run and one rank.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.reached = 0.0
        self._starts: dict[str, float] = {}
        self._noted = 0.0
        with suppress(OSError, ValueError, KeyError):  # the rank then begins again, which only repeats samples
            saved = json.loads(path.read_text(encoding="utf-8"))
            self.reached, self._starts = saved["reached"], saved["starts"]

    def start_of(self, step: int) -> float:
        """Return the place of the start at a step of the run. A checkpoint names that step, and counts its batches from there."""
        place = self._starts.setdefault(str(step), self.reached)
        self._write()
        return place

    def move_to(self, place: float) -> None:
        """Note that all samples before a place have been read."""
        self.reached = max(self.reached, place)
        if time.monotonic() - self._noted >= NOTE_EVERY:
            self._write()

    def _write(self) -> None:
        self._noted = time.monotonic()
        with suppress(OSError):  # a full disk is reported by the machine's copy of the model
            note = json.dumps({"reached": self.reached, "starts": self._starts})
            atomic.write(self.path, note.encode(), durable=False)


class FirstPassSampler(PartitionSampler):
    """Reads its ``indices`` in their order first. With ``shuffle`` each later pass has a new order."""

    bookmark: Bookmark | None = None

    def continue_at(self, bookmark: Bookmark, step: int) -> None:
        """Begin where the rank had got to when it started at this step of the run."""
        self.bookmark = bookmark
        self.start = round(bookmark.start_of(step) * len(self.indices))

    @override
    def __iter__(self) -> Iterator[int]:
        before = self.start + self.epoch * self.length
        for count, index in enumerate(super().__iter__(), before + 1):
            if self.bookmark is not None:
                self.bookmark.move_to(count / len(self.indices))
            yield index

    @override
    def _pass(self, k: int) -> Tensor:
        if k == 0:
            return self.indices
        return super()._pass(k)


class EpochSampler(FirstPassSampler):
    """Begins each epoch of the run at this machine's share of a new ring. Its places count epochs.

    Args:
        sampler: The rank's ``DistributedSampler``.
        number: The number of the machine.
        size: The length of the data set.
    """

    share_of_epoch: tuple[float, float] | None = None
    passes_before = 0
    """The passes that this epoch has had before the present one."""
    has_begun = False

    def __init__(self, sampler: Any, number: int, size: int) -> None:
        indices = part_of_rank(sampler, torch.arange(size, device="cpu"))
        super().__init__(indices, sampler.seed, sampler.shuffle, len(sampler))
        self._given = sampler
        self._number = number
        self._size = size

    @override
    def __iter__(self) -> Iterator[int]:
        self.has_begun = True
        size = len(self.indices)
        order = part_of_rank(
            self._given, order_of(self._number, self._size, self.shuffle, self.epoch, self.share_of_epoch)
        )
        if self.passes_before and self.shuffle:
            order = self._pass(key(self.epoch, self.passes_before))
        first_epoch, done = divmod(self.start, size)
        if self.epoch != first_epoch or self.passes_before:
            done = 0
        self.order = order[torch.arange(done, done + self.length, device="cpu") % size]
        for count, index in enumerate(self.order.tolist(), done + 1):
            if self.bookmark is not None:
                self.bookmark.move_to(self.epoch + min(count / size, 1.0))
            yield index

    def samples_of_pass(self, count: int | None = None) -> Tensor:
        """Return the first samples of the present pass."""
        return self.order[:count]

"""Ranks that may hold the same data or data of their own: who reads which samples, and errors that end all ranks."""

from __future__ import annotations

import os
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future
from typing import TypeVar

import torch
from lightning.pytorch import Trainer

from lightning_dopt.comm import plain
from lightning_dopt.data import PartitionSampler, replica_of
from lightning_dopt.files.terminal import printable
from lightning_dopt.strategies import ShardedSiteStrategy, SiteStrategy
from lightning_dopt_command import BadInputError

from .wording import listed

T = TypeVar("T")

_BEAT = 1.0
"""Seconds between the messages of a rank that still works."""

PAD = -1
"""The index of a sample that only fills a batch of validation. The data set must return one that counts for nothing."""


class InputError(BadInputError, ValueError):
    """Data or options that a recipe cannot use. ``dopt`` prints the message without a traceback."""

    def __str__(self) -> str:
        return printable(super().__str__())  # it may quote a file


def gather(trainer: Trainer | None, value: T) -> list[T]:
    """The plain data of all ranks, in their order. Collective, from ``setup`` on."""
    return plain.all_gather(value) if trainer is not None and trainer.world_size > 1 else [value]


def on_every_rank(trainer: Trainer | None, work: Callable[[], T], *, tell_cause: bool = True) -> T:
    """Return ``work()``, unless it fails on any rank: then none is left waiting. Collective.

    It may take hours on one rank: that rank tells the others so every second, and no collective runs into its timeout.

    Args:
        trainer: The attached Trainer.
        work: Is done on each rank. It must not communicate.
        tell_cause: Whether other ranks get the text of the error, which may quote samples.

    Raises:
        InputError: on all ranks, if ``work`` raised a ``ValueError`` or an ``OSError`` on one.
    """
    cause, done = None, threading.Event()
    beats = _beating(trainer, done)
    try:
        result = work()
    except (ValueError, OSError) as error:
        cause = error
    finally:
        done.set()
    beats.result()
    own = None if cause is None else " ".join(str(cause).split())
    told = own if tell_cause or own is None else "its data cannot be used; its own output says why"
    messages = _when_all_are_done(trainer, told)
    if own is not None and not tell_cause:
        raise InputError(own) from cause
    for rank, message in enumerate(messages):
        if message is not None:
            raise InputError(message if len(set(messages)) == 1 else f"rank {rank}: {message}") from cause
    return result


def _beating(trainer: Trainer | None, done: threading.Event) -> Future[None]:
    """Start a thread that gathers ``False`` until ``done`` is set. The result tells when it has ended."""
    ended: Future[None] = Future()

    def beat() -> None:
        try:
            if trainer is not None and trainer.strategy.root_device.type == "cuda":
                torch.cuda.set_device(trainer.strategy.root_device)  # each thread has its own
            while not done.wait(_BEAT):
                gather(trainer, False)
            ended.set_result(None)
        except Exception as error:
            ended.set_exception(error)

    threading.Thread(target=beat, name="dopt-working", daemon=True).start()
    return ended


def _when_all_are_done(trainer: Trainer | None, message: str | None) -> list[str | None]:
    """Gather the messages of all ranks, as often as some still answer with ``False``."""
    began, said = time.monotonic(), False
    while False in (messages := gather(trainer, message)):
        if not said and time.monotonic() - began > 10:
            working = listed(rank for rank, each in enumerate(messages) if each is False)
            print(f"waiting for rank(s) {working}, which still prepare their data", file=sys.stderr, flush=True)
            said = True
    return messages


def can_compare(trainer: Trainer | None) -> bool:
    """Whether all replicas are ranks of this Trainer; the workers of an elastic run are not."""
    return trainer is None or replica_of(trainer)[1] <= trainer.world_size


def has_unseen_sites(trainer: Trainer | None) -> bool:
    """Check for replicas that are no ranks of this Trainer: the sites of a bucket, or the workers of an elastic run."""
    in_bucket = trainer is not None and isinstance(trainer.strategy, SiteStrategy | ShardedSiteStrategy)
    return in_bucket or not can_compare(trainer)


class Shares:
    """Which samples of a data set this rank reads. Creating it is collective.

    Replicas with equal fingerprints hold the same samples in the same order, and divide them. Any other reads all of its own,
    and so does each worker of an elastic run. Samplers have the same length on all ranks, and Lightning does not replace them.

    Args:
        trainer: The attached Trainer.
        fingerprint: A digest of this rank's samples.
        size: The number of this rank's samples.

    Raises:
        InputError: ranks that must read the same batches, such as the stages of a pipeline, hold different samples.
    """

    def __init__(self, trainer: Trainer | None, fingerprint: str, size: int) -> None:
        self.replica, self.replicas = replica_of(trainer)
        held: dict[int, tuple[str, int]] = {}
        for rank, (replica, data) in enumerate(gather(trainer, (self.replica, (fingerprint, size)))):
            if held.setdefault(replica, data) != data:
                raise InputError(
                    f"rank {rank} holds other data than the ranks that read the same batches under this strategy: "
                    "give them the same --data.path, or take a strategy such as slow_link"
                )
        alike = [replica for replica, data in sorted(held.items()) if data == (fingerprint, size)]
        self.size = size
        self.own = torch.arange(size)[alike.index(self.replica) :: len(alike)]
        """The indices that this rank reads; none if there are fewer samples than replicas that hold them."""
        self.sites = Counter(held.values())
        """For each distinct data set, as ``(fingerprint, size)``, the number of replicas that hold it."""

    @property
    def total(self) -> int:
        """The number of distinct samples on all ranks."""
        return sum(size for _, size in self.sites)

    def training(self, seed: int = 0) -> PartitionSampler:
        """A shuffling sampler. An epoch has :attr:`total` samples on all ranks together, and equally many on each.

        A smaller site repeats its samples, and a larger one continues with the rest in the next epoch.

        Raises:
            InputError: on all ranks, if one has no sample.
        """
        for (_, size), readers in self.sites.items():
            if size < readers:
                raise InputError(f"too little data: {readers} rank(s) would share {size} training sample(s)")
        length = -(-self.total // self.sites.total())
        return PartitionSampler(self.own, seed * self.replicas + self.replica, length=length)

    def validation(self) -> PartitionSampler:
        """A sampler by which each sample is read once, on one replica, followed by :data:`PAD` up to the length of the longest.

        Sharded models need equal numbers of batches, since each forward pass communicates.
        """
        length = max(1, *(-(-size // readers) for (_, size), readers in self.sites.items()))
        return PartitionSampler(torch.cat([self.own, torch.full((length - len(self.own),), PAD)]), shuffle=False)


def leave_process_group(worker: int) -> None:
    """A ``worker_init_fn``: SIGTERM to a job's process group would kill a loader's workers before the ranks have saved."""
    os.setpgid(0, 0)

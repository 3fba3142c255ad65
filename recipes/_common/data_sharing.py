"""Share data among ranks, which may have the same samples or their own. An error in the data of one rank ends all."""

from __future__ import annotations

import math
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
from lightning_dopt.strategies.link import has_other_machines

from .errors import InputError
from .wording import listed

T = TypeVar("T")

_BEAT = 1.0
"""Seconds between the messages of a rank that still works."""
_UNTOLD = "its data cannot be used; its own output says why"

PAD = -1
"""The index of a sample that only fills a batch of validation. The data set must return one that counts for nothing."""


def gather(trainer: Trainer | None, value: T) -> list[T]:
    """Return the plain data of all ranks, in their order. Collective, from ``setup`` on."""
    if trainer is None or trainer.world_size == 1:
        return [value]
    return plain.all_gather(value)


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
    cause = None
    done = threading.Event()
    heartbeat = _start_heartbeat(trainer, done)
    try:
        result = work()
    except (ValueError, OSError) as error:  # not only refusals: other libraries read the user's files, too
        cause = error
    finally:
        done.set()
    # The thread must have left its last collective before this one begins the next.
    heartbeat.result()

    own = None if cause is None else " ".join(str(cause).splitlines())
    messages = _when_all_are_done(trainer, own if tell_cause or own is None else _UNTOLD)
    if own is not None and (not tell_cause or len(set(messages)) == 1):
        raise InputError(own) from cause
    for rank, message in enumerate(messages):
        if message is not None:
            raise InputError(f"rank {rank}: {message}") from cause
    return result


def _start_heartbeat(trainer: Trainer | None, done: threading.Event) -> Future[None]:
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
    """Gather the messages of all ranks. A rank that still works sends ``False``, and the gather is then repeated."""
    began = time.monotonic()
    has_printed = False
    while True:
        messages = gather(trainer, message)
        working = [rank for rank, each in enumerate(messages) if each is False]
        if not working:
            return messages
        if not has_printed and time.monotonic() - began > 10:
            print(
                f"waiting for rank(s) {listed(working)}, which are still preparing their data",
                file=sys.stderr,
                flush=True,
            )
            has_printed = True


def can_compare(trainer: Trainer | None) -> bool:
    """Return whether all replicas are ranks of this Trainer; the workers of an elastic run are not."""
    if trainer is None:
        return True
    _, replicas = replica_of(trainer)
    return replicas <= trainer.world_size


def has_unseen_replicas(trainer: Trainer | None) -> bool:
    """Check for replicas that are no ranks of this Trainer: the sites of a bucket, or the workers of an elastic run."""
    in_bucket = trainer is not None and has_other_machines(trainer)
    return in_bucket or not can_compare(trainer)


class Shares:
    """The samples of a data set that this rank reads. Creating it is collective.

    Replicas with equal fingerprints hold the same samples in the same order, and divide them. Any other reads all of its own,
    and so does each worker of an elastic run. Samplers have the same length on all ranks, and Lightning does not replace them.

    Args:
        trainer: The attached Trainer.
        fingerprint: A hash of this rank's samples.
        size: The number of this rank's samples.
        at_random: Draw the shares, so that the order of the samples does not decide what a rank learns. Otherwise the
            replicas take turns.

    Raises:
        InputError: ranks that must read the same batches, such as the stages of a pipeline, hold different samples.
    """

    def __init__(self, trainer: Trainer | None, fingerprint: str, size: int, *, at_random: bool = False) -> None:
        self.replica, self.replicas = replica_of(trainer)
        data_of_replica: dict[int, tuple[str, int]] = {}
        for rank, (replica, data) in enumerate(gather(trainer, (self.replica, (fingerprint, size)))):
            if data_of_replica.setdefault(replica, data) != data:
                raise InputError(
                    f"rank {rank} has different data from the ranks that read the same batches under this strategy: "
                    "pass them the same --data.path, or use a strategy such as slow_link"
                )
        with_same_data = [replica for replica, data in sorted(data_of_replica.items()) if data == (fingerprint, size)]
        self.size = size
        order = torch.arange(size)
        if at_random:  # ranks may have different seeds, and must draw alike
            order = torch.randperm(size, generator=torch.Generator().manual_seed(size))
        self.own = order[with_same_data.index(self.replica) :: len(with_same_data)].sort().values
        """The indices that this rank reads; none if there are fewer samples than replicas that hold them."""
        self.readers = Counter(data_of_replica.values())
        """For each distinct data set, as ``(fingerprint, size)``, the number of replicas that hold it."""

    @property
    def total(self) -> int:
        """The number of distinct samples on all ranks."""
        return sum(size for _, size in self.readers)

    @property
    def largest_share(self) -> int:
        """The largest number of samples that a replica reads."""
        return max(math.ceil(size / readers) for (_, size), readers in self.readers.items())

    @property
    def smallest_share(self) -> int:
        """The smallest number of samples that a replica reads."""
        return min(size // readers for (_, size), readers in self.readers.items())

    def training(self, seed: int = 0) -> PartitionSampler:
        """A shuffling sampler. An epoch has :attr:`total` samples on all ranks together, and equally many on each.

        A rank with fewer samples repeats them, and one with more continues with the rest in the next epoch.

        Raises:
            InputError: on all ranks, if one has no sample.
        """
        for (_, size), readers in self.readers.items():
            if size < readers:
                raise InputError(f"too little data: {readers} rank(s) would share {size} training sample(s)")
        length = math.ceil(self.total / self.readers.total())
        return PartitionSampler(self.own, seed * self.replicas + self.replica, length=length)

    def validation(self) -> PartitionSampler:
        """A sampler by which each sample is read once, on one replica, followed by :data:`PAD` up to the length of the longest.

        Sharded models need equal numbers of batches, since each forward pass communicates.
        """
        padding = torch.full((max(1, self.largest_share) - len(self.own),), PAD)
        return PartitionSampler(torch.cat([self.own, padding]), shuffle=False)

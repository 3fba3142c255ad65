"""Ranks that may hold the same data or data of their own: who reads which samples, and errors that end all ranks."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable
from typing import TypeVar

import torch
from lightning.pytorch import Trainer

from lightning_dopt.comm import plain
from lightning_dopt.data import PartitionSampler, replica_of
from lightning_dopt_command import BadInputError

T = TypeVar("T")

PAD = -1
"""The index of a sample that only fills a batch of validation. The data set must return one that counts for nothing."""


class InputError(BadInputError, ValueError):
    """Data or options that a recipe cannot use. ``dopt`` prints the message without a traceback."""


def gather(trainer: Trainer | None, value: T) -> list[T]:
    """The plain data of all ranks, in their order. Collective, from ``setup`` on."""
    return plain.all_gather(value) if trainer is not None and trainer.world_size > 1 else [value]


def on_every_rank(trainer: Trainer | None, work: Callable[[], T], *, tell_cause: bool = True) -> T:
    """Return ``work()``, unless it fails on any rank: then none is left waiting. Collective.

    Args:
        trainer: The attached Trainer.
        work: Is done on each rank.
        tell_cause: Whether other ranks get the text of the error, which may quote samples.

    Raises:
        InputError: on all ranks, if ``work`` raised a ``ValueError`` or an ``OSError`` on one.
    """
    cause = None
    try:
        result = work()
    except (ValueError, OSError) as error:
        cause = error
    own = None if cause is None else " ".join(str(cause).split())
    messages = gather(trainer, own if tell_cause or own is None else "its data cannot be used; its own output says why")
    if own is not None and not tell_cause:
        raise InputError(own) from cause
    for rank, message in enumerate(messages):
        if message is not None:
            raise InputError(message if len(set(messages)) == 1 else f"rank {rank}: {message}") from cause
    return result


def can_compare(trainer: Trainer | None) -> bool:
    """Whether all replicas are ranks of this Trainer; the workers of an elastic run are not."""
    return trainer is None or replica_of(trainer)[1] <= trainer.world_size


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

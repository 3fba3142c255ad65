"""A sampler for one rank's own samples, with the same length on all ranks."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Literal

import torch
from torch import Tensor
from torch.utils.data import DistributedSampler

from lightning_dopt._utils.checks import check_choice, check_int
from lightning_dopt._utils.random import key
from lightning_dopt.errors import RefusalError

Length = Literal["mean", "shortest", "longest"]


def common_length(parts: Sequence[Tensor], length: Length = "mean") -> int:
    """Number of samples per rank and epoch, the same on every rank.

    ``mean`` is the mean size rounded up, so an epoch has as many samples in total as the data set; ``shortest``
    and ``longest`` are the sizes of the smallest and the largest part.

    Raises:
        ValueError: no parts, or an unknown ``length``.
    """
    check_choice("common_length", "length", length, ("mean", "shortest", "longest"))
    sizes = [len(part) for part in parts]
    if not sizes:
        raise RefusalError("common_length(parts=[]): must hold at least one part")
    if length == "mean":
        return -(-sum(sizes) // len(sizes))
    return min(sizes) if length == "shortest" else max(sizes)


class PartitionSampler(DistributedSampler[int]):
    """Samples only from this rank's ``indices``, ``length`` of them per epoch.

    The sampler concatenates passes over ``indices`` (each a new permutation if ``shuffle``), and epoch ``e`` is the range
    ``[e * length, (e + 1) * length)`` of this sequence. So a part longer than ``length`` is truncated to different samples in
    each epoch, a shorter one wraps around, and over time every sample of the part is used equally often, plus or minus one. The
    range depends only on ``(seed, epoch)``; Lightning calls :meth:`set_epoch` with the index of the epoch.

    It is a ``DistributedSampler`` because Lightning's ``Trainer`` replaces all other samplers under its
    default ``use_distributed_sampler=True``, and would split the samples among the ranks again.

    Args:
        indices: this rank's samples, shape (n,), at least one.
        seed: seed of the permutations.
        shuffle: whether each pass is permuted; otherwise passes follow the order of ``indices``.
        length: samples per epoch, equal on all ranks (see :func:`common_length`); ``None`` is the size of the part,
            which is correct only if all parts have the same size.

    Raises:
        ValueError: no indices, or ``length`` below one.
    """

    def __init__(
        self, indices: Tensor | Sequence[int], seed: int = 0, shuffle: bool = True, length: int | None = None
    ) -> None:
        self.indices = torch.as_tensor(indices, dtype=torch.int64)
        if self.indices.dim() != 1 or len(self.indices) == 0:
            raise RefusalError(
                f"PartitionSampler(indices=<shape {tuple(self.indices.shape)}>): must be a non-empty list"
            )
        check_int("PartitionSampler", "seed", seed, 0)
        self.length = len(self.indices) if length is None else check_int("PartitionSampler", "length", length, 1)
        # One replica: the data set of this sampler is the part, which no other rank uses.
        super().__init__(range(len(self.indices)), num_replicas=1, rank=0, shuffle=shuffle, seed=seed)  # type: ignore[arg-type]
        self.num_samples = self.total_size = self.length
        self.start = 0
        """The place in the sequence of passes at which epoch 0 begins."""
        self.order = self.indices[:0]
        """The samples of the epoch that was begun last, in their order."""

    def __len__(self) -> int:
        return self.length

    def __iter__(self) -> Iterator[int]:
        size, start = len(self.indices), self.start + self.epoch * self.length
        first, last = start // size, (start + self.length - 1) // size
        passes = torch.cat([self._pass(k) for k in range(first, last + 1)])
        offset = start - first * size
        self.order = passes[offset : offset + self.length]
        return iter(self.order.tolist())

    def _pass(self, k: int) -> Tensor:
        if not self.shuffle:
            return self.indices
        # Hashed, because torch's CPU generator uses only 32 bits of a seed.
        generator = torch.Generator().manual_seed(key(self.seed, k))
        return self.indices[torch.randperm(len(self.indices), generator=generator)]

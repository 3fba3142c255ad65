"""How a training loader uses its samples: which ones of a batch count, and what a step reveals about each."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils import data

from lightning_dopt.data.poisson import PoissonSampler
from lightning_dopt.data.sampler import PartitionSampler
from lightning_dopt.errors import RefusalError

_WITHOUT_REPLACEMENT = (data.SequentialSampler, data.RandomSampler, data.DistributedSampler, PartitionSampler)


def training_sampler(loaders: list[Any]) -> tuple[Any, int]:
    """The sampler that makes the batches of the training loader, and their size.

    Raises:
        ValueError: there is not exactly one loader, or its sampler is not among those that are allowed.
    """
    if len(loaders) != 1 or not isinstance(loaders[0], data.DataLoader):
        raise RefusalError(f"DifferentialPrivacy: needs one DataLoader for training, got {len(loaders)} loaders")
    batches: Any = loaders[0].batch_sampler
    sampler = loaders[0].sampler if batches is None else batches
    if type(batches) is data.BatchSampler:
        sampler = batches.sampler
        repeats = type(sampler) is data.RandomSampler and (
            sampler.replacement or len(sampler) > len(sampler.data_source)
        )
        if type(sampler) is PoissonSampler or (type(sampler) in _WITHOUT_REPLACEMENT and not repeats):
            return sampler, batches.batch_size
    raise RefusalError(
        f"DifferentialPrivacy: {type(sampler).__name__} may use a sample twice in an epoch; use shuffle=True or a PoissonSampler"
    )


class Sampling:
    """The use of samples by one training loader.

    Args:
        loaders: The training loaders of a Trainer.

    Raises:
        ValueError: they do not allow the guarantee.
    """

    def __init__(self, loaders: list[Any]) -> None:
        self.sampler, self.batch_size = training_sampler(loaders)
        self.dataset = loaders[0].dataset
        self.poisson = isinstance(self.sampler, PoissonSampler)
        self.samples = len(getattr(self.sampler, "indices", self.dataset))
        self.origins = origins(self.dataset, getattr(self.sampler, "indices", None))
        if self.poisson and self.sampler.batch_size != self.batch_size:
            raise RefusalError(
                f"PoissonSampler(batch_size={self.sampler.batch_size}): the loader has {self.batch_size}"
            )
        if any(len(torch.unique(indices)) < len(indices) for indices in self.origins.values()):
            raise RefusalError("DifferentialPrivacy: the training set holds a sample twice; use each index once")
        self._firsts: tuple[Tensor, Tensor] | None = None

    def describes(self, loaders: list[Any]) -> bool:
        """Whether these loaders still use the same samples in the same way."""
        sampler, size = training_sampler(loaders)
        return sampler is self.sampler and size == self.batch_size and loaders[0].dataset is self.dataset

    @property
    def layout(self) -> list[Any]:
        """What must be equal for a resumed epoch to continue with the samples that it has not used yet."""
        sampler = self.sampler
        order = [getattr(sampler, name, None) for name in ("seed", "shuffle")]
        return [type(sampler).__name__, self.samples, len(sampler), self.batch_size, *order]

    def rate(self, repeatable: bool) -> float:
        """The probability with which a counted step uses a sample, for someone who knows all seeds.

        Args:
            repeatable: Whether the callback has a seed; the rate is then that of the same run without it.
        """
        hidden = self.poisson and (self.sampler.secret or (repeatable and not self.sampler.seeded))
        return float(self.sampler.rate) if hidden else 1.0

    def used(self, index: int, size: int) -> tuple[list[int], float]:
        """The positions of the samples that count in a batch, and the number that their sum is divided by.

        Args:
            index: Index of the batch in this pass over the loader.
            size: Length of its tensors.

        Raises:
            ValueError: the batch has another length than the sampler gave it.
        """
        sampler, start = self.sampler, index * self.batch_size
        if size not in (self.batch_size, len(sampler) % self.batch_size):
            raise RefusalError(
                f"DifferentialPrivacy: a batch of {self.batch_size} samples has tensors of length {size}; "
                "give each sample one row in the first dimension"
            )
        if self.poisson:
            return list(range(sampler.drawn(index))), sampler.rate * self.samples
        if isinstance(sampler, PartitionSampler):
            return self._first_uses(sampler.order)[start : start + size].nonzero().flatten().tolist(), size
        if isinstance(sampler, data.DistributedSampler):  # repeats samples at the end, to give all ranks equally many
            total = len(self.dataset)
            return [k for k in range(size) if (start + k) * sampler.num_replicas + sampler.rank < total], size
        return list(range(size)), size

    def _first_uses(self, order: Tensor) -> Tensor:
        """Whether each sample of an epoch occurs for the first time: a part of another length than the epoch wraps around."""
        if self._firsts is None or self._firsts[0] is not order:
            firsts = torch.zeros(len(order), dtype=torch.bool)
            firsts[np.unique(order.numpy(), return_index=True)[1]] = True
            self._firsts = order, firsts
        return self._firsts[1]

    def overlaps(self, loaders: Iterable[Any]) -> bool:
        """Whether loaders read training samples, as far as the objects of their data sets tell."""
        for loader in loaders:
            dataset = getattr(loader, "dataset", None)
            if dataset is None or isinstance(dataset, data.IterableDataset):
                continue
            own = getattr(loader.sampler, "indices", None)
            # Other ranks train on the rest of the data set, and all must decide alike.
            trained = self.origins if own is not None else origins(self.dataset, None)
            for source, indices in origins(dataset, own).items():
                if source in trained and torch.isin(indices, trained[source]).any():
                    return True
        return False


def origins(dataset: Any, indices: Any) -> dict[int, Tensor]:
    """Trace samples through subsets and concatenations: the indices in each underlying data set, by its address."""
    chosen = torch.arange(len(dataset)) if indices is None else torch.as_tensor(indices, dtype=torch.int64).cpu()
    if type(dataset) is data.Subset:
        return origins(dataset.dataset, torch.as_tensor(dataset.indices).cpu()[chosen])
    if type(dataset) is not data.ConcatDataset:
        # Two data sets of the same tensors hold the same samples.
        return {dataset.tensors[0].data_ptr() if type(dataset) is data.TensorDataset else id(dataset): chosen}
    found: dict[int, Tensor] = {}
    for part, end in zip(dataset.datasets, dataset.cumulative_sizes, strict=True):
        start = end - len(part)  # type: ignore[arg-type]
        for source, inner in origins(part, chosen[(start <= chosen) & (chosen < end)] - start).items():
            found[source] = torch.cat([found.get(source, inner[:0]), inner])
    return found

"""Name the data of a loader, so that machines with the same samples in the same order get the same name."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.utils.data import DistributedSampler, RandomSampler, SequentialSampler

from lightning_dopt.data.sampler import PartitionSampler
from lightning_dopt.lightning import _private, sized_len
from lightning_dopt.sites.data_sets import UNCOMPARED
from lightning_dopt.strategies.machine.datasets import SAMPLES, evidence_of, is_indexed, keyed_hash, spread
from lightning_dopt.strategies.machine.samplers import Draws, plain_keys, sampler_of


def is_split_between_machines(sampler: DistributedSampler[Any]) -> bool:
    """Return whether the user has given a sampler more replicas than this machine has ranks."""
    ranks = torch.distributed.get_world_size() if torch.distributed.is_initialized() else 1
    return sampler.num_replicas > ranks


def reads_everything(sampler: Any) -> bool:
    """Return whether a sampler of torch gives each sample of its data set once, on all ranks together."""
    if type(sampler) is DistributedSampler:
        return not is_split_between_machines(sampler)
    if type(sampler) is RandomSampler:
        return not sampler.replacement and len(sampler) == len(sampler.data_source)
    return type(sampler) is SequentialSampler


class DataNames:
    """Names the data of loaders on the first rank of a machine. Its methods are collective unless ``total`` is left out.

    Args:
        key: The run's key for hashes.
        leads: Whether this is the first rank. The others read nothing, and get no names.
        total: Returns the sums of numbers over the ranks.
    """

    def __init__(
        self, key: str, leads: bool = True, total: Callable[..., list[float]] = lambda *own: list(own)
    ) -> None:
        self._key = key
        self._leads = leads
        self._total = total

    def of_loader(self, loader: Any) -> str | None:
        """Return a name for the samples that a loader reads, whatever its batch size; ``None`` without evidence."""
        if not is_indexed(loader):
            return self._name(loader, [], None)
        sampler = sampler_of(loader)
        return self.of_sampler(loader, sampler, is_batch_sampler=sampler is loader.batch_sampler)

    def of_sampler(self, loader: Any, sampler: Any, is_batch_sampler: bool) -> str | None:
        """Return the same for the samples that a sampler or batch sampler chooses."""
        if reads_everything(sampler):
            return self.of_dataset(loader)
        if isinstance(sampler, PartitionSampler):
            return self._of_partition(loader, sampler)
        if not self._leads or sized_len(sampler) is None:
            return None
        inner = _private.wrapped_sampler(sampler)
        if inner is not None and not is_split_between_machines(sampler):
            sampler = inner
        try:
            order = Draws(sampler, seed=0).preview()
        except Exception:  # as for the samples
            return None
        return self._name(loader, _first_keys(order, is_batch_sampler), plain_keys(order))

    def of_dataset(self, loader: Any) -> str | None:
        """Return the same for all samples of a loader's data set."""
        return self._name(loader, spread(range(sized_len(loader.dataset) or 0)), None)

    def _of_partition(self, loader: Any, sampler: PartitionSampler) -> str | None:
        """The ranks have different parts, so only sums describe what the machine reads."""
        indices = torch.unique(sampler.indices[sampler.indices >= 0])  # negative ones fill batches
        count, checksum = self._total(len(indices), float((indices * 48_271 % 65_537).sum()))
        if count >= (sized_len(loader.dataset) or 0):
            return self.of_dataset(loader)
        return self._name(loader, spread(indices.tolist()), (count, checksum))

    def _name(self, loader: Any, keys: Sequence[Any], selection: object) -> str | None:
        evidence = evidence_of(loader, keys) if self._leads else None
        if evidence is None:
            return None
        return keyed_hash(self._key, (evidence, selection))

    def joined(self, names: Sequence[str | None], number: int) -> str:
        """Return one name for the loaders of the machine with a number. Without evidence for each, its data are its own."""
        if not names or None in names:
            return own_name(number)
        if len(names) == 1:
            return str(names[0])
        return keyed_hash(self._key, list(names))


def own_name(number: int) -> str:
    """Return the name of data that no other machine is known to have."""
    return f"{UNCOMPARED}{number}"


def _first_keys(order: Sequence[Any], is_batch_sampler: bool) -> list[Any]:
    """Return the keys of the first few samples in an order."""
    first = list(order[:SAMPLES])
    if is_batch_sampler:
        return [key for batch in first for key in batch][:SAMPLES]
    # The data set may take a whole batch as its key.
    if first and isinstance(plain_keys(first[0]), list):
        return first[:1]
    return first

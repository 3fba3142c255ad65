"""Find how many ranks may train on one sample. No value of a sample leaves its rank for that."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.utils import data

from lightning_dopt.lightning import Trainer, rank_zero_info
from lightning_dopt.privacy.account import largest, of_all_ranks
from lightning_dopt.privacy.sampling import Sampling, origins
from lightning_dopt.strategies.machine.datasets import DECLARED


def most_uses(trainer: Trainer, sampling: Sampling) -> int:
    """Return the number of ranks whose steps add up. Collective.

    Samples differ in data sets with different declarations, and at different positions of copies. Equally long data sets count
    as copies on one machine. Several machines may list the same files in different orders, so their copies must be declared.
    """
    if trainer.world_size == 1:
        return 1
    own_name, own_lengths = _name(sampling.dataset), _lengths(sampling.dataset)
    names, lengths = zip(*of_all_ranks(trainer, (own_name, own_lengths)), strict=True)
    group = [rank for rank, name in enumerate(names) if None in names or name == own_name]
    has_one_order = None not in names or trainer.world_size == trainer.num_devices
    are_copies = has_one_order and len(group) > 1 and all(lengths[rank] == own_lengths for rank in group)
    positions = of_all_ranks(trainer, _positions(sampling) if are_copies else torch.zeros(0))
    are_disjoint = are_copies and torch.cat([positions[rank] for rank in group]).bincount(minlength=1).max() <= 1
    uses = int(largest(trainer, 1 if are_disjoint else len(group)))
    if uses > 1:
        rank_zero_info(
            f"DifferentialPrivacy: {uses} ranks may train on one sample, so their steps add up; if each has samples of its "
            f"own, give their data sets different values of the attribute {DECLARED}; give copies in one order equal values"
        )
    return uses


def _name(dataset: Any) -> str | None:
    declared = getattr(dataset, DECLARED, None)
    if declared is not None:
        return str(declared)
    return _name(dataset.dataset) if type(dataset) is data.Subset else None


def _lengths(dataset: Any) -> list[int]:
    """The lengths of the data sets to which :func:`origins` traces samples."""
    if type(dataset) is data.Subset:
        return _lengths(dataset.dataset)
    if type(dataset) is data.ConcatDataset:
        return [length for part in dataset.datasets for length in _lengths(part)]
    return [len(dataset)]


def _positions(sampling: Sampling) -> Tensor:
    """A number for each sample that this rank uses in an epoch, equal on ranks with copies of the data."""
    sampler, found = sampling.sampler, sampling.origins
    if type(sampler) is data.DistributedSampler:  # what it repeats at the end gets no gradient
        distinct = len(range(sampler.rank, len(sampling.dataset), sampler.num_replicas))
        found = origins(sampling.dataset, list(sampler)[:distinct])
    return torch.cat([indices * len(found) + source for source, indices in enumerate(found.values())])

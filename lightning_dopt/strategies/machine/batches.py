"""The samples of batches, which give a site its weight in a round, and their losses."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor, nn
from torch.nn.utils.rnn import PackedSequence


@dataclasses.dataclass
class BatchSums:
    """Sums over the batches of one rank. They stay tensors until a sync, so that no step waits for the device."""

    count: Tensor | float = 0.0
    """See :func:`count_of`."""
    length: int = 0
    """See :func:`length_of`."""
    loss: Tensor | float = 0.0
    losses: int = 0
    """The number of batches in :attr:`loss`."""

    def mean_loss(self) -> float:
        """Return the mean loss; NaN if no batch had one."""
        if not self.losses:
            return math.nan
        return float(self.loss) / self.losses


def count_of(module: nn.Module, batch: Any) -> Tensor | float:
    """Return what a batch adds to the site's weight: the module's ``loss_count``, such as tokens, or its samples."""
    loss_count = getattr(module, "loss_count", None)
    if loss_count is None:
        return float(max(length_of(batch), 1))
    count = loss_count(batch)
    if isinstance(count, Tensor):
        return count.detach().float()
    return float(count)


def length_of(batch: Any) -> int:
    """Return the number of samples in a batch; 0 if it has nothing to count.

    That is the length of its first part: the first dimension of a tensor, a number of graphs, or the length of a list of samples.
    """
    if isinstance(batch, Tensor):
        return batch.size(0) if batch.dim() else 0
    if isinstance(batch, PackedSequence):
        return int(batch.batch_sizes[0])
    if isinstance(batch, list | tuple):
        if _is_list_of_samples(batch):
            return len(batch)
        return _length_of_parts(batch)
    if isinstance(batch, Mapping):
        return _length_of_parts(list(batch.values()))
    # Batches of graphs, and subgraphs that were sampled around so many nodes.
    for attribute in ("num_graphs", "batch_size"):
        count = getattr(batch, attribute, None)
        if isinstance(count, int):
            return count
    if dataclasses.is_dataclass(batch):
        return _length_of_parts([getattr(batch, field.name, None) for field in dataclasses.fields(batch)])
    return 0


def _length_of_parts(parts: Sequence[Any]) -> int:
    # As in detection: a list of images, and a list with the targets of each.
    lists = [part for part in parts if isinstance(part, list | tuple)]
    for part in parts:
        if lists and part is lists[0] and _has_target_for_each(part, parts):
            return len(part)
        length = length_of(part)
        if length:
            return length
    return 0


def _has_target_for_each(items: Sequence[Any], parts: Sequence[Any]) -> bool:
    """Return whether another part of a batch shows that a list of tensors has samples, and not several views of them."""
    if not items or not all(isinstance(item, Tensor) and item.dim() for item in items):
        return False
    for other in parts:
        if other is items:
            continue
        if isinstance(other, Tensor) and other.dim():
            return other.size(0) == len(items)
        if isinstance(other, list | tuple) and len(other) == len(items):
            # The batches of two loaders are also two lists of tensors, all with the same first dimension.
            lengths = set(map(length_of, [*items, *other]))
            is_alike = len({(item.dim(), item.dtype) for item in items}) == 1
            return is_alike and (len(lengths) > 1 or not isinstance(other[0], Tensor))
    return False


def _is_list_of_samples(items: Sequence[Any]) -> bool:
    """Return whether a list has an item for each sample, and not the parts of a batch, such as inputs and labels."""
    if not items:
        return False
    if isinstance(items[0], str):
        return True
    if all(hasattr(item, "num_nodes") and not length_of(item) for item in items):
        return True
    if all(isinstance(item, Tensor) for item in items):
        return _are_single_samples(items)
    if all(isinstance(item, Mapping) and item.keys() == items[0].keys() for item in items):
        return any(_is_one_sample(list(item.values())) for item in items)
    if all(isinstance(item, list | tuple) for item in items):
        return all(map(_is_one_sample, items))
    return False


def _are_single_samples(tensors: Sequence[Tensor]) -> bool:
    """Return whether tensors of one kind are images, or sequences of different lengths."""
    if len({(tensor.dim(), tensor.dtype) for tensor in tensors}) > 1 or len(tensors) <= 2:
        return False
    return all(map(_is_image, tensors)) or len(set(map(length_of, tensors))) > 1


def _is_one_sample(parts: Sequence[Any]) -> bool:
    """Return whether these are an image and its annotations, which no loader has stacked."""
    images = [part for part in parts if _is_image(part)]
    return len(images) == 1 and any(
        length_of(part) != length_of(images[0]) or isinstance(part, Mapping) for part in parts
    )


def _is_image(value: Any) -> bool:
    return isinstance(value, Tensor) and value.dim() == 3 and value.size(0) in (1, 3)

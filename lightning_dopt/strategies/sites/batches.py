"""The samples of batches, which give a site its weight in a round, and their losses."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterable, Mapping
from typing import Any

from torch import Tensor, nn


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
    """Return the first dimension of the first tensor in a batch, or the length of a list of texts; 0 if there is none."""
    if isinstance(batch, Tensor):
        return len(batch) if batch.dim() else 0
    if isinstance(batch, list | tuple):
        if batch and isinstance(batch[0], str):
            return len(batch)
        return _first_length(batch)
    if isinstance(batch, Mapping):
        return _first_length(batch.values())
    if dataclasses.is_dataclass(batch):
        return length_of(vars(batch))
    return 0


def _first_length(parts: Iterable[Any]) -> int:
    for part in parts:
        length = length_of(part)
        if length:
            return length
    return 0

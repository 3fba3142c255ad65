"""Split a batch into micro-batches."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

from lightning_dopt._utils.tensors import map_tensors, tensors
from lightning_dopt.errors import RefusalError


def cut_batch(batch: Any, microbatches: int) -> tuple[list[Any], list[float]]:
    """Return the micro-batches of a batch, and the share of the samples in each.

    Every tensor in the batch, also in nested tuples, lists and dictionaries, is split along its first dimension into
    parts that differ by at most one sample. Every micro-batch gets all other values unchanged.

    Raises:
        ValueError: The batch has no tensor with a first dimension, tensors of several lengths, or fewer samples than
            micro-batches.
    """
    total = samples(batch)
    if total < microbatches:
        raise RefusalError(f"a batch of {total} samples cannot be cut into {microbatches} micro-batches")
    ends = [total * k // microbatches for k in range(microbatches + 1)]
    spans = list(pairwise(ends))
    return [samples_in(batch, first, last) for first, last in spans], [(last - first) / total for first, last in spans]


def samples(batch: Any) -> int:
    """Number of samples in a batch.

    Raises:
        ValueError: The batch has no tensor with a first dimension, or tensors of several lengths.
    """
    sizes = sorted({len(t) for t in tensors(batch) if t.dim()})
    if len(sizes) != 1:
        raise RefusalError(f"a batch must have tensors of one length along their first dimension, not {sizes}")
    return sizes[0]


def samples_in(batch: Any, first: int, last: int) -> Any:
    """Return a batch with only the samples from ``first`` up to ``last``."""
    return map_tensors(batch, lambda tensor: tensor[first:last] if tensor.dim() else tensor)

"""A sample of tensors that meets every row and every column, and is cheap enough for each step."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from lightning_dopt.flat.slots import distinct, real

WHOLE = 1024
"""Tensors up to this number of elements are in the sample whole."""
_LONGEST = 2**20
"""Elements of a line; longer ones are thinned."""

WeightSample = Tensor | tuple[bytes, torch.dtype]
"""The sampled elements. On the host they may be raw bytes with their dtype, which are faster to take and to compare."""


class WeightSampler:
    """Takes a line of elements along each axis of each tensor. Their order does not depend on where and how the tensors lie.

    Args:
        tensors: They must stay in their memory.
    """

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        by_tensor = [_lines(distinct(real(tensor.detach()))) for tensor in tensors]
        self.lengths = [sum(line.numel() for line in lines) for lines in by_tensor]
        """The elements that each tensor has in the sample."""
        self._lines = [line for lines in by_tensor for line in lines]
        if not self._lines:
            # All shards of this rank are empty.
            self._lines = [real(tensors[0].detach()).new_zeros(1)]
        first = self._lines[0]
        # Views that torch.cat takes as they are; flattening the others copies them, so it is done in each take.
        self._lines = [line.view(-1) if line.is_contiguous() else line for line in self._lines]
        self._are_vectors = all(line.dim() == 1 and line.device == first.device for line in self._lines)
        self._gather: tuple[Tensor, Tensor] | None = None
        self._host: tuple[np.ndarray, np.ndarray] | None = None
        storages = {(line.untyped_storage().data_ptr(), line.dtype) for line in self._lines}
        if len(storages) > 1:
            return

        # All lines are in one flat buffer, so a single gather takes them.
        places = torch.cat([_places(line) for line in self._lines])
        memory = first.as_strided((int(places.max()) + 1,), (1,), 0)
        self._gather = (memory, places.to(first.device))
        if first.is_cpu:
            # Each operation of torch would add 1 % to the step of a small model. NumPy has no bfloat16, so it gets integers.
            words = np.from_dlpack(memory.view(torch.uint8)).view(f"u{memory.itemsize}")
            self._host = (words, places.numpy())

    def take(self) -> WeightSample:
        """Copy the sampled elements; see :func:`values`."""
        if self._host is not None:
            words, indices = self._host
            return words.take(indices).tobytes(), self._lines[0].dtype
        if self._gather is not None:
            memory, places = self._gather
            return memory.index_select(0, places)
        if self._are_vectors:
            return torch.cat(self._lines)
        device = self._lines[0].device
        return torch.cat([line.flatten().to(device) for line in self._lines])


def values(sample: WeightSample) -> Tensor:
    """Return the elements of a sample."""
    if isinstance(sample, Tensor):
        return sample
    data, dtype = sample
    return torch.frombuffer(bytearray(data), dtype=dtype)


def known_equal(one: WeightSample, other: WeightSample) -> bool:
    """Whether two samples are equal; ``False`` on an accelerator, which would have to be waited for."""
    if isinstance(one, tuple) and isinstance(other, tuple):
        return one == other
    return values(one).is_cpu and torch.equal(values(one), values(other))


def _lines(tensor: Tensor) -> list[Tensor]:
    """Return views of the sample. They avoid the edges, where padding and inputs that are always zero tend to be."""
    if tensor.numel() == 0:
        return []
    if tensor.numel() <= WHOLE:
        return [tensor]
    lines = []
    for axis, length in enumerate(tensor.shape):
        index: list[int | slice] = [size * 3 // 7 for size in tensor.shape]
        index[axis] = slice(None, None, 1 + length // _LONGEST)
        lines.append(tensor[tuple(index)])
    return lines


def _places(view: Tensor) -> Tensor:
    """Return the positions of a view's elements in its storage."""
    places = torch.tensor(view.storage_offset(), device="cpu")
    for length, stride in zip(view.shape, view.stride(), strict=True):
        places = places[..., None] + stride * torch.arange(length, device="cpu")
    return places.flatten()

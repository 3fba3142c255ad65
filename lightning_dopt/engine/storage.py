"""Where and in which type anchors, outer momentum and error memories are kept between rounds."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import torch
from torch import Tensor

PART = 2**20
"""Elements that pass between two devices or types at a time."""


@dataclass(frozen=True)
class Storage:
    """How state is kept. Arithmetic is always that of the messages, in float32 or wider.

    Attributes:
        offload: Whether it is in the memory of the host.
        dtype: The type of outer momentum and residuals; ``None``: that of the messages.
        pinned: Whether state from a CUDA device is pinned on the host.
    """

    offload: bool = False
    dtype: torch.dtype | None = None
    pinned: bool = True

    def kept(self, tensor: Tensor, narrow: bool = False) -> Tensor:
        """Return a tensor as it is kept, pinned if it comes from a CUDA device; itself if that changes nothing."""
        if narrow:
            return self.placed(tensor, tensor.device, self.dtype)
        return self.placed(tensor, tensor.device)

    def placed(self, tensor: Tensor, device: torch.device, dtype: torch.dtype | None = None) -> Tensor:
        """Return a tensor where the state of parameters on ``device`` is kept."""
        dtype = dtype or tensor.dtype
        if not self.offload or tensor.is_meta:
            return tensor.to(device, dtype)
        if self.pinned and device.type == "cuda":
            return torch.empty(tensor.shape, dtype=dtype, device="cpu", pin_memory=True).copy_(tensor)
        return tensor.to("cpu", dtype)


def parts(*vectors: Tensor) -> Iterator[tuple[Tensor, ...]]:
    """Iterate over the same stretches of vectors of equal length, :data:`PART` elements at a time."""
    return zip(*(torch.split(vector, PART) for vector in vectors), strict=True)

"""Detect changes of tensors: in every step, by a few elements."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from lightning_dopt.slots import Lane

EACH = 16
"""Elements of a tensor that are compared in every step."""


def lane_sample(lanes: Sequence[Lane]) -> LaneSample:
    """Create the fastest kind of sample for the devices of these lanes."""
    return HostSample(lanes) if all(lane.live.is_cpu for lane in lanes) else LaneSample(lanes)


class LaneSample:
    """A few elements of every tensor in some lanes, at random positions.

    Evenly spaced elements could all belong to an input that is always zero.

    Args:
        lanes: The lanes.
    """

    def __init__(self, lanes: Sequence[Lane]) -> None:
        self.lanes = lanes
        random = torch.Generator().manual_seed(0)
        self._places = [
            torch.cat([f.offset + torch.randint(f.numel, (min(EACH, f.numel),), generator=random) for f in lane.fields])
            for lane in lanes
        ]
        self._places = [
            places.sort().values.to(lane.live.device) for places, lane in zip(self._places, lanes, strict=True)
        ]

    def take(self) -> list[Any]:
        """Copy the elements of each lane."""
        return [lane.live.index_select(0, places) for lane, places in zip(self.lanes, self._places, strict=True)]

    def known_equal(self, one: list[Any], other: list[Any]) -> bool:
        """Whether two copies are equal; ``False`` on an accelerator, which would have to be waited for."""
        return False

    def distance(self, one: list[Any], other: list[Any]) -> Tensor:
        """The largest difference of an element in two copies, one float32."""
        far = [torch.dist(a, b, torch.inf).float() for a, b in zip(one, other, strict=True)]
        return far[0] if len(far) == 1 else torch.stack([f.to(far[0].device) for f in far]).max()


class HostSample(LaneSample):
    """A sample of main memory, copied to bytes by NumPy: each tensor operation would add 1 % to the step of a small model."""

    def __init__(self, lanes: Sequence[Lane]) -> None:
        super().__init__(lanes)
        self._view()

    def _view(self) -> None:
        self._arrays = []
        for lane, places in zip(self.lanes, self._places, strict=True):
            bits = lane.live.view(torch.uint8).numpy().view(f"u{lane.live.itemsize}")  # NumPy has no bfloat16
            self._arrays.append((lane.live, lane.live.data_ptr(), bits, places.numpy()))

    def take(self) -> list[bytes]:
        """See :meth:`LaneSample.take`."""
        copies = []
        for live, address, bits, places in self._arrays:
            if live.data_ptr() != address:  # share_memory_() has moved it
                self._view()
                return self.take()
            copies.append(bits[places].tobytes())
        return copies

    def known_equal(self, one: list[bytes], other: list[bytes]) -> bool:
        """Whether two copies have the same bits."""
        return one == other

    def distance(self, one: list[bytes], other: list[bytes]) -> Tensor:
        """See :meth:`LaneSample.distance`."""
        return super().distance(self._tensors(one), self._tensors(other))

    def _tensors(self, copies: list[bytes]) -> list[Tensor]:
        pairs = zip(copies, self.lanes, strict=True)
        return [torch.frombuffer(bytearray(copy), dtype=lane.live.dtype) for copy, lane in pairs if copy]

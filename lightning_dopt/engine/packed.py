"""Lanes of chosen elements: all ranks know the positions, so that only values are sent."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor
from typing_extensions import override

from lightning_dopt.flat.slots import Field, FlatGradients, Handover, Lane


class Packed:
    """Some elements of a lane, packed into a lane of their own.

    Args:
        source: The lane that holds the elements.
        positions: Their indices in that lane, int64; the values of this tensor may change.
    """

    def __init__(self, source: Lane, positions: Tensor) -> None:
        self.source = source
        self.positions = positions
        shape = torch.Size([positions.numel()])
        self.lane = Lane(source.live.new_zeros(shape), [Field(source.fields[0].name, 0, shape)])
        self.gather()

    def gather(self) -> None:
        """Copy the chosen elements from the parameters into the lane."""
        torch.index_select(self.source.live, 0, self.positions, out=self.lane.live)

    def scatter(self) -> None:
        """Copy the lane back into the chosen elements of the parameters."""
        self.source.live.index_copy_(0, self.positions, self.lane.live)


class PackedGradients(FlatGradients):
    """Chosen elements of the gradients of a lane; what comes back is zero elsewhere.

    Args:
        parameters: The parameters by name.
        lane: The lane of the parameters.
        positions: The chosen elements of that lane.
    """

    def __init__(self, parameters: Mapping[str, Tensor], lane: Lane, positions: Tensor) -> None:
        super().__init__(parameters, lane)
        self.packed = Packed(self.lane, positions)
        self.lane = self.packed.lane

    @override
    def gather(self) -> None:
        super().gather()
        self.packed.gather()

    @override
    def scatter(self, used: Sequence[bool] | None = None, handover: Handover = Handover.NEW) -> None:
        self.packed.source.live.zero_()
        self.packed.scatter()
        super().scatter(used, handover)

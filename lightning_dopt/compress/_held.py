"""The stretch of a message that one device of a machine holds, and the rows of its matrices that this covers."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby

from torch import Tensor


class Held:
    """A stretch of a message in which this device works. Whatever lies outside of it counts as zero.

    The sum of a linear function over the devices of the machine is then that of the whole message.

    Args:
        stretch: A view of the message.
        residual: Gets what is left in the stretch, before the mean overwrites the message.
    """

    def __init__(self, stretch: Tensor, residual: Tensor) -> None:
        self._stretch = stretch
        self._residual = residual
        self._zero = stretch.new_zeros(())

    def _within(self, tensor: Tensor) -> range:
        """Return the elements of a contiguous view of the message that are held."""
        first = int(self._stretch.storage_offset() - tensor.storage_offset())
        return range(max(first, 0), min(first + len(self._stretch), tensor.numel()))

    def isolated(self, tensor: Tensor) -> Tensor:
        """Clear the elements of a view that other devices hold, and return it. For one that is not held at all, return zeros."""
        own = self._within(tensor)
        if not own:
            return self._zero.expand(tensor.shape)
        for outside in (tensor.view(-1)[: own.start], tensor.view(-1)[own.stop :]):
            if len(outside):
                outside.zero_()
        return tensor

    def _rows(self, matrix: Tensor) -> slice | None:
        own = self._within(matrix)
        width = matrix.shape[1]
        return slice(own.start // width, -(-own.stop // width)) if own else None

    def runs(self, matrices: Sequence[Tensor]) -> Iterator[tuple[slice, slice]]:
        """Yield the places of neighbors among equal matrices that have the same rows with held elements, and those rows."""
        first = 0
        for rows, run in groupby(matrices, self._rows):
            last = first + len(list(run))
            if rows is not None:
                yield slice(first, last), rows
            first = last

    def store(self) -> None:
        """Keep the stretch as the residual."""
        self._residual.copy_(self._stretch)

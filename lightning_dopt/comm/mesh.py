"""Mesh: ranks along named axes, and their process groups."""

from __future__ import annotations

import math
from datetime import timedelta

import torch
import torch.distributed as dist

from lightning_dopt.comm.groups import new_group
from lightning_dopt.errors import RefusalError


class Mesh:
    """Arranges all ranks along named axes; along the last axis ranks are consecutive.

    .. code-block:: python

        mesh = Mesh(timeout, replica=2, stage=4)  # ranks 0 to 3 are one pipeline, 4 to 7 the other
        world = ProcessGroupWorld(group=mesh.group("replica"))  # the plan runs between ranks with the same stage

    Args:
        timeout: How long a rank waits for others in the groups.
        **sizes: The number of ranks along each axis.

    Raises:
        ValueError: the product of the sizes is not the world size.
    """

    def __init__(self, timeout: timedelta, **sizes: int) -> None:
        if math.prod(sizes.values()) != dist.get_world_size():
            raise RefusalError(f"Mesh({sizes}): the product must be the number of ranks, {dist.get_world_size()}")
        self.timeout = timeout
        self.sizes = sizes
        self._rank = dist.get_rank()
        self._groups: dict[tuple[str, str | None, str], dist.ProcessGroup] = {}

    def rows(self, axis: str) -> list[list[int]]:
        """Return all lists of ranks that differ only in their index along an axis."""
        grid = torch.arange(math.prod(self.sizes.values())).view(*self.sizes.values())
        return grid.movedim(list(self.sizes).index(axis), -1).reshape(-1, self.sizes[axis]).tolist()

    def ranks(self, axis: str) -> list[int]:
        """Return this rank's row along an axis."""
        return next(row for row in self.rows(axis) if self._rank in row)

    def index(self, axis: str) -> int:
        """Return this rank's index along an axis."""
        return self.ranks(axis).index(self._rank)

    def group(self, axis: str, backend: str | None = None, purpose: str = "") -> dist.ProcessGroup:
        """Return the process group of this rank's row. The first call with these arguments is collective over all ranks.

        Args:
            axis: The axis of the row.
            backend: ``None`` takes that of the default group.
            purpose: Each purpose has a group of its own. Messages that may be pending while others start need one, because all
                ranks must start the collectives of a group in the same order.
        """
        key = (axis, backend, purpose)
        if key not in self._groups:
            for row in self.rows(axis):  # torch needs every rank to create every group, in one order
                made = new_group(row, self.timeout, backend)
                if self._rank in row:
                    self._groups[key] = made
        return self._groups[key]

    def close(self) -> None:
        """Destroy the groups; nothing may be in flight. Not collective."""
        while self._groups:
            dist.destroy_process_group(self._groups.popitem()[1])

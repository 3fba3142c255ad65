"""Synchronized batch normalization among the devices of one replica, so that no forward pass waits for the link."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import torch.distributed as dist
from torch import nn
from typing_extensions import override

from lightning_dopt.comm import groups, hosting
from lightning_dopt.lightning import Callback


def unassigned_layers(module: nn.Module) -> list[nn.SyncBatchNorm]:
    """Return the layers that would synchronize all ranks, since the user has given them no group."""
    return [layer for layer in module.modules() if isinstance(layer, nn.SyncBatchNorm) and layer.process_group is None]


def group_of_replica(size: int, timeout: timedelta, backend: str | None) -> Any:
    """Return the group of this rank and the consecutive ones that have its replica. Collective."""
    if hosting.current().relay:
        backend = None
    firsts = range(0, dist.get_world_size(), size)
    made = [groups.new_group(list(range(first, first + size)), timeout, backend) for first in firsts]
    return made[dist.get_rank() // size]


class BatchNormGroup(Callback):
    """Gives layers their group during each training batch only, since a module with a group cannot be copied or pickled.

    Args:
        layers: They have no group.
        group: The ranks of this replica.
    """

    def __init__(self, layers: list[nn.SyncBatchNorm], group: Any) -> None:
        self._layers = layers
        self._group = group

    def _assign(self, group: Any) -> None:
        for layer in self._layers:
            layer.process_group = group

    @override
    def on_train_batch_start(self, *_: Any) -> None:
        self._assign(self._group)

    @override
    def on_train_batch_end(self, *_: Any) -> None:
        self._assign(None)

    def close(self) -> None:
        """Take the group away, also after an error."""
        self._assign(None)

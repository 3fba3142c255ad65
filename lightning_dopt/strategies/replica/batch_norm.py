"""Synchronized batch normalization among the devices of one replica, so that no forward pass waits for the link."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch.distributed as dist
from torch import nn
from typing_extensions import override

from lightning_dopt.comm import groups, hosting
from lightning_dopt.lightning import Callback, rank_zero_info
from lightning_dopt.sync.two_levels import keeps_replicas_equal

if TYPE_CHECKING:
    from lightning_dopt.strategies.replica.strategy import ReplicaStrategy


def within_replicas(strategy: ReplicaStrategy) -> BatchNormGroup | None:
    """Return the callback for layers that would synchronize all ranks, if fewer have one model and fast links. Collective."""
    module: Any = strategy.lightning_module
    layers = [
        layer for layer in module.modules() if isinstance(layer, nn.SyncBatchNorm) and layer.process_group is None
    ]
    if not layers or strategy.world_size == 1:
        return None
    size = strategy.plan.within
    is_one_model = keeps_replicas_equal(strategy.plan.between_replicas()) and not strategy.may_miss_ranks
    if is_one_model and (strategy.machines.count == 1 or strategy._joins_hosted_runs):
        size = strategy.world_size
    if size == strategy.world_size and not strategy._joins_hosted_runs:
        return None  # as under DDP
    effect = f"is synchronized among the {size} devices of each replica"
    if size == 1:
        effect = "is not synchronized, since each device is a replica of its own"
    rank_zero_info(f"{strategy._name_in_notices}: batch normalization {effect}")
    if size == strategy.world_size:
        return None

    assert strategy.world is not None
    # Among relayed ranks, each group gets the backend that suits the machines of its ranks.
    backend = None if hosting.current().relay else strategy.world.site_backend
    firsts = range(0, strategy.world_size, size)
    made = [groups.new_group(list(range(first, first + size)), strategy.timeout, backend) for first in firsts]
    return BatchNormGroup(layers, made[dist.get_rank() // size])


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

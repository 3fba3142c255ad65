"""Let a strategy run in the workers of Ray Train, where Ray expects one of its own classes. Ray is never imported here."""

from __future__ import annotations

import os
import shutil
import sys
from typing import Any

from lightning_dopt.checkpoints import replica_files


def in_worker(strategy: Any) -> bool:
    """Whether the Trainer has Ray's plugin, ``RayLightningEnvironment``."""
    ray = sys.modules.get("ray.train.lightning")
    return ray is not None and isinstance(strategy.cluster_environment, ray.RayLightningEnvironment)


def adapt(strategy: Any) -> None:
    """Take the device and the world size from Ray, as ``RayDDPStrategy`` does, and pass for one in ``prepare_trainer``."""
    train = sys.modules["ray"].train
    strategy.parallel_devices = [train.torch.get_device()] * strategy.world_size
    strategy.num_nodes = 1
    train.lightning.RayDDPStrategy.register(type(strategy))


def move_own_file(strategy: Any, path: str) -> None:
    """Move this rank's file from rank 0's path to its own: Ray merges one folder from each worker. Collective."""
    first = strategy.store.paths.here(strategy.broadcast(path))
    if os.path.dirname(first) == os.path.dirname(path):
        return
    rank = strategy.global_rank
    size = strategy.world_size
    for tag in replica_files.saves(first):
        os.makedirs(replica_files.folder(path, tag), exist_ok=True)
        shutil.move(replica_files.file(first, tag, rank, size), replica_files.file(path, tag, rank, size))

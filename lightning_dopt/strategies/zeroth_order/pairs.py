"""Two ranks that run the two passes of a direction: they need equal batches and equal random numbers."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from dataclasses import is_dataclass
from typing import Any

import torch
from torch import Tensor

from lightning_dopt._random import key
from lightning_dopt.comm import plain
from lightning_dopt.comm.checksum import digest
from lightning_dopt.compress._wire import as_bytes
from lightning_dopt.strategies.resume.rng import portable_state, rng_state, set_portable_state


def checksum(value: Any) -> int:
    """A checksum of the tensors, numbers and texts in a batch; other objects do not count."""
    if isinstance(value, Tensor):
        return int(digest(as_bytes(value.detach())))
    if isinstance(value, Mapping):
        return checksum(list(value.values()))
    if isinstance(value, (list, tuple)):
        return key(len(value), *map(checksum, value))
    if is_dataclass(value):
        return checksum(vars(value))
    return zlib.crc32(repr(value).encode()) if isinstance(value, (int, float, str)) else 0


def inputs(batch: Any, random: Mapping[str, Any], device: torch.device) -> int:
    """A checksum of what the loss depends on besides the weights.

    Args:
        batch: The arguments of the training step.
        random: The random state before it, from ``rng_state``.
        device: Of the module. Generators of other devices may differ.
    """
    own = random[device.type][device.index or 0] if device.type != "cpu" else None
    return key(checksum(batch), _random(random), checksum(own))


def _random(state: Mapping[str, Any]) -> int:
    """A checksum of the random state of the CPU."""
    return key(checksum(state["torch"]), checksum(repr((state["python"], state.get("numpy")))))


def share_random_state(rank: int, device: torch.device) -> None:
    """Give ranks 1, 3, ... the random state of the rank before them, unless all are equal already. Collective.

    Python, NumPy and GPUs begin with other random numbers in every process unless the user sets a seed.
    """
    state = rng_state()
    if len(set(plain.all_gather(inputs((), state, device)))) == 1:
        return
    if rank % 2:
        set_portable_state(plain.receive(rank - 1), device)
    else:
        plain.send(portable_state(device), rank + 1)

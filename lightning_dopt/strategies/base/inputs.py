"""Checksums with which ranks find out whether they compute on the same batch and with the same random numbers."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from dataclasses import is_dataclass
from typing import Any

import torch
from torch import Tensor

from lightning_dopt._random import key
from lightning_dopt.comm.checksum import digest
from lightning_dopt.compress._wire import as_bytes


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


def random_checksum(state: Mapping[str, Any], device: torch.device) -> int:
    """A checksum of a random state from ``rng_state``: of the CPU and of one device. Generators of other devices may differ."""
    own = state[device.type][device.index or 0] if device.type != "cpu" else None
    return key(checksum(state["torch"]), checksum(repr((state["python"], state.get("numpy")))), checksum(own))

"""Writes to some rows of a sharded weight or gradient. torch gathers a copy to index, so they would be lost without a word."""

from __future__ import annotations

from functools import cache
from typing import Any

import torch

from lightning_dopt.strategies.sharded import guards
from lightning_dopt.strategies.sharded.runtime import _private
from lightning_dopt.strategies.sharded.split.parameters import is_replicated
from lightning_dopt.strategies.sharded.start import gathered, shard_of


@cache
def allow_indexing() -> None:
    """Let ``tensor[key] = value`` work on the shards of guarded modules."""
    _private.before_item_assignment(_write)


def _write(tensor: Any, key: Any, value: Any) -> bool:
    """Write through a whole copy. Collective. Returns ``False`` for a write that is left to torch."""
    everything = key is Ellipsis or (isinstance(key, slice) and key == slice(None))
    tracked = torch.is_grad_enabled() and tensor.requires_grad
    is_shard = guards.is_guarded(tensor.device_mesh) and not is_replicated(tensor)
    if not is_shard or tracked or (everything and hasattr(value, "to_local")):
        return False
    mesh = tensor.device_mesh
    guards.wait_or_refuse("a write to a part of a sharded tensor", mesh.get_group(mesh.ndim - 1))
    with torch.no_grad():
        whole = gathered(tensor)
        whole[tuple(map(gathered, key)) if isinstance(key, tuple) else gathered(key)] = gathered(value)
        tensor.copy_(shard_of(whole, tensor))
    return True

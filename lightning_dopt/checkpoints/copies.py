"""Copies of nested states."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from torch import Tensor

from lightning_dopt._utils.memory import release_freed_memory as release_freed_memory
from lightning_dopt.checkpoints.tensors import each_once, with_entries


def copied(value: Any, device: str | None = None) -> Any:
    """Copy the tensors in nested dictionaries and lists, to ``device`` if given. Tied weights stay tied."""
    return _rebuilt(each_once(value, partial(_clone, device)), lambda _, entries: entries)


def snapshot(value: Any) -> Any:
    """Copy a state to the memory of the host, so that it can be written while training continues."""
    return _rebuilt(each_once(value, partial(_clone, "cpu")), with_entries)


def _clone(device: str | None, tensor: Tensor) -> Tensor:
    if device is None:
        return tensor.detach().clone()
    return tensor.detach().to(device, copy=True)


def _rebuilt(value: Any, make: Callable[[Any, dict[Any, Any]], Any]) -> Any:
    """Copy all dictionaries and lists; ``make`` takes a dictionary and its new entries."""
    if isinstance(value, dict):
        return make(value, {key: _rebuilt(entry, make) for key, entry in value.items()})
    if isinstance(value, list):
        return [_rebuilt(entry, make) for entry in value]
    return value

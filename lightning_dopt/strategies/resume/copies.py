"""Copies of nested state, which later steps do not change."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any

from torch import Tensor


def copied(value: Any, device: str | None = None) -> Any:
    """Copy the tensors in nested dictionaries and lists, to ``device`` if given; other values are shared.

    Tied weights stay tied: what has two names is copied once, and takes its place in a file once.
    """
    return _copied(value, device, {})


def _copied(value: Any, device: str | None, made: dict[Hashable, Tensor]) -> Any:
    if isinstance(value, Tensor):
        place = (value.data_ptr(), value.dtype, value.shape, value.stride())
        if not value.data_ptr() or place not in made:  # an empty tensor has no address
            made[place] = value.detach().to(device, copy=True) if device is not None else value.detach().clone()
        return made[place]
    if isinstance(value, dict):
        return {k: _copied(v, device, made) for k, v in value.items()}
    if isinstance(value, list):
        return [_copied(v, device, made) for v in value]
    return value

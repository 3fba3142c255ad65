"""Tensors in batches of any structure, their precision, and their local shards."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn


def leaves(batch: Any) -> Iterator[Any]:
    """Iterate over all values in nested mappings, lists and tuples, in order."""
    if isinstance(batch, (Mapping, list, tuple)):
        for part in batch.values() if isinstance(batch, Mapping) else batch:
            yield from leaves(part)
    else:
        yield batch


def tensors(batch: Any) -> Iterator[Tensor]:
    """Iterate over the tensors of a batch, in order."""
    return (leaf for leaf in leaves(batch) if isinstance(leaf, Tensor))


def map_tensors(batch: Any, change: Callable[[Tensor], Tensor]) -> Any:
    """Return a batch of the same types with other tensors. Unlike torch's pytrees, this enters subclasses and all mappings."""
    if isinstance(batch, Tensor):
        return change(batch)
    if isinstance(batch, Mapping):
        return type(batch)({name: map_tensors(part, change) for name, part in batch.items()})  # type: ignore[call-arg]
    if isinstance(batch, (list, tuple)):
        parts = [map_tensors(part, change) for part in batch]
        return type(batch)(*parts) if hasattr(batch, "_fields") else type(batch)(parts)
    return batch


def copied(batch: Any) -> Any:
    """Return a batch with detached copies of its tensors."""
    return map_tensors(batch, lambda tensor: tensor.detach().clone())


def wide(dtype: torch.dtype) -> torch.dtype:
    """Return a dtype with at least the precision of float32."""
    return torch.promote_types(dtype, torch.float32)


def at_least_float32(batch: Any) -> Any:
    """Return a batch without numbers in half precision."""
    return map_tensors(batch, lambda tensor: tensor.to(wide(tensor.dtype)) if tensor.is_floating_point() else tensor)


def local(value: Any) -> Any:
    """Return this rank's shard of a DTensor, which shares its memory, and any other value as it is."""
    return value.to_local() if hasattr(value, "to_local") else value


def synchronize(device: torch.device) -> None:
    """Wait until a device has done its work, on all its streams."""
    if device.type in ("cpu", "meta"):
        return
    functions = getattr(torch, device.type)
    # MPS has one device, and takes no name for it.
    if functions.device_count() == 1:
        functions.synchronize()
    else:
        functions.synchronize(device)


def live_state(module: nn.Module) -> dict[str, Any]:
    """Return the state dict of a module with the tensors themselves, also if its ``state_dict`` takes no arguments."""
    try:
        return module.state_dict(keep_vars=True)
    except TypeError:
        own = nn.Module.state_dict(module, keep_vars=True)
        return {name: own.get(name, value) for name, value in module.state_dict().items()}

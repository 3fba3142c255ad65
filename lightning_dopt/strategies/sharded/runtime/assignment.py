"""Let ``parameter.data = x`` replace a shard. torch takes the assignment to a DTensor, and changes nothing."""

from __future__ import annotations

import weakref
from typing import Any

from torch import Tensor, nn

from lightning_dopt.errors import RefusalError

from . import _private

_OWNERS: weakref.WeakValueDictionary[int, nn.Module] = weakref.WeakValueDictionary()
"""The unit or module of each parameter, by its identity: ``Module.to`` refuses a parameter with a weak reference."""


def allow_assignment(module: nn.Module) -> None:
    """Let the sharded parameters of a module take new data; other DTensors behave as torch has it."""
    _private.before_assignment(_assign)
    _OWNERS.update({id(p): part for part in module.modules() for p in part.parameters(False) if hasattr(p, "to_local")})
    for unit in _private.shard_modules(module):
        if (group := _private.group_of(unit)) is not None:
            _OWNERS.update({id(p): unit for p in _private.parameters_of(group)})


def _assign(parameter: Any, value: Any) -> bool:
    """Let a parameter of ours use the memory of a sharded value, or its shard of a whole one. Returns whether it is ours.

    Raises:
        ValueError: the value has another shape or dtype.
    """
    from torch.distributed.tensor import distribute_tensor

    owner: Any = _OWNERS.get(id(parameter))
    group = _private.group_of(owner) if hasattr(owner, "reshard") else None
    own = _private.parameters_of(group) if group is not None else owner.parameters(False) if owner is not None else ()
    if not isinstance(value, Tensor) or not any(p is parameter for p in own):
        return False
    if (value.shape, value.dtype) != (parameter.shape, parameter.dtype):
        raise RefusalError(
            f"ShardedStrategy: .data of a sharded parameter must keep its shape and dtype, {tuple(parameter.shape)} and "
            f"{parameter.dtype}; change the model before fit"
        )
    mesh, placements = parameter.device_mesh, parameter.placements
    new: Any = value.detach()
    if not hasattr(new, "to_local"):
        new = distribute_tensor(new, mesh, placements, src_data_rank=None)
    elif new.placements != placements:
        new = new.redistribute(mesh, placements)
    if group is not None:
        owner.reshard()  # a gathered copy would be used again
    _private.set_shard(parameter, new.to_local().contiguous(), group)
    return True

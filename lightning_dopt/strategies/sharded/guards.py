"""Errors in one line for code that takes shards for whole weights."""

from __future__ import annotations

import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from typing import Any, NoReturn

from torch import Tensor, nn

from lightning_dopt.comm import SyncError
from lightning_dopt.errors import RefusalError
from lightning_dopt.strategies.base import whole
from lightning_dopt.strategies.base.whole import WAY
from lightning_dopt.strategies.sharded.runtime import _private
from lightning_dopt.strategies.sharded.start import places_of

_MESHES: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
"""The meshes of guarded modules by identity; other sharded tensors behave as torch has it, also on equal meshes."""
_RUNNING: list[Any] = []
"""The meshes of a running Trainer. Then equal ones count, because DTensor's caches give results any mesh that is equal."""
_NEED_WHOLE = {"ModelPruning", "StochasticWeightAveraging", "WeightAveraging"}
NOT_WHOLE = (
    f"ShardedStrategy: this rank has only shards of the weights here; put code that needs whole ones into {WAY}; if a step uses "
    "them outside of their unit's forward, leave that part out of wrap or layers"
)


class ShardError(RefusalError, RuntimeError):
    """Code has taken a shard for whole weights. torch's own errors for that are RuntimeErrors."""


def guard(module: nn.Module) -> None:
    """Refuse to write the entries of a module's state dict, which are only this rank's shards.

    Numbers that are computed from its shards, such as norms, become those of the whole weights.
    """
    _private.before_numbers(_completed)
    for owner, _, get in places_of(module):
        _MESHES[id(get().device_mesh)] = get().device_mesh
        if _mark_shards not in owner._state_dict_hooks.values():
            owner._register_state_dict_hook(_mark_shards)  # type: ignore[no-untyped-call]


@contextmanager
def running(module: nn.Module) -> Iterator[None]:
    """Within the block, a Trainer runs a guarded module. Afterwards DTensor's caches hold none of its meshes."""
    _RUNNING.extend({get().device_mesh for _, _, get in places_of(module)})
    try:
        yield
    finally:
        _RUNNING.clear()
        _private.forget_meshes()


def is_guarded(mesh: Any) -> bool:
    """Whether a mesh is that of a guarded module."""
    return id(mesh) in _MESHES or mesh in _RUNNING


def explain(error: BaseException) -> None:
    """Give torch's error for an operation on shards and whole tensors a text that says what to do."""
    if _private.mixes_tensors(error):
        error.args = (NOT_WHOLE,)


@contextmanager
def explained() -> Iterator[None]:
    """Within the block, torch's errors for mixed shards and whole tensors become a :class:`ShardError`."""
    try:
        yield
    except RuntimeError as error:
        if _private.mixes_tensors(error):
            raise ShardError(NOT_WHOLE) from error
        raise


def refuse_callbacks(callbacks: Sequence[Any]) -> None:
    """Refuse callbacks that copy the module or replace its parameters.

    Raises:
        ValueError: a callback needs the whole model.
    """
    for callback in callbacks:
        if {cls.__name__ for cls in type(callback).__mro__} & _NEED_WHOLE:
            raise RefusalError(
                f"ShardedStrategy: {type(callback).__name__} needs a whole model, which no rank has; leave it out"
            )


def refuse_sparse_gradients(module: nn.Module) -> None:
    """Refuse embeddings with sparse gradients, which cannot be reduced in shards.

    Raises:
        ValueError: an embedding has sparse gradients.
    """
    for name, part in module.named_modules():
        if isinstance(part, nn.Embedding | nn.EmbeddingBag) and part.sparse and part.weight.requires_grad:
            raise RefusalError(
                f"ShardedStrategy: '{name}' has sparse gradients, which have no shards; set sparse=False"
            )


def refuse_sharded_loss(loss: Tensor) -> None:
    """Refuse a loss that was computed from shards.

    Raises:
        ShardError: the loss is a sharded tensor.
    """
    if hasattr(loss, "to_local"):
        raise ShardError(
            "ShardedStrategy: the loss uses weights outside of their unit's forward, as a penalty over parameters() does; take the "
            "optimizer's weight_decay, or, without split=, wrap=[], with which all weights are whole during a step"
        )


def wait_or_refuse(what: str, group: Any) -> None:
    """Wait until all ranks of a group do something for which shards must be gathered.

    Raises:
        ShardError: some ranks have not come within a few seconds.
    """
    try:
        whole.wait_for_all(f"ShardedStrategy: {what}", timedelta(seconds=whole.PATIENCE), group)
    except SyncError:
        raise ShardError(NOT_WHOLE) from None


def _completed(tensor: Any) -> Any:
    mesh = tensor.device_mesh
    if not is_guarded(mesh) or tensor.numel() != 1 or all(place.is_replicate() for place in tensor.placements):
        return tensor
    wait_or_refuse("a number from shards", mesh.get_group(mesh.ndim - 1))
    whole_number = tensor.detach().full_tensor()
    if not _RUNNING:
        _private.forget_meshes()
    return whole_number


def _mark_shards(module: nn.Module, state: dict[str, Any], prefix: str, metadata: Any) -> None:
    for name in module._parameters:
        value = state.get(prefix + name)
        if hasattr(value, "to_local") and not isinstance(value, nn.Parameter):
            _marked(value, prefix + name)


def _marked(shard: Any, name: str) -> Any:
    """Let a sharded tensor refuse the calls with which pickle, numpy and safetensors would write it."""
    # Weak: the shard's own attribute refers to it.
    refuse, reference = partial(_refuse_writing, name), weakref.ref(shard)
    vars(shard).update(dict.fromkeys(("__reduce_ex__", "data_ptr", "untyped_storage", "storage", "numpy"), refuse))
    shard.__deepcopy__ = lambda memo: _marked(reference().clone(), name)  # type: ignore[union-attr]
    return shard


def _refuse_writing(name: str, *args: Any, **kwargs: Any) -> NoReturn:
    raise ShardError(
        f"ShardedStrategy: this rank has only a shard of '{name}'; take the state_dict and save it within {WAY}"
    )

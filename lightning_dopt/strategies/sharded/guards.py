"""Errors in one line for code that takes shards for whole weights."""

from __future__ import annotations

import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NoReturn

from torch import Tensor, nn

from lightning_dopt.sharded import _private
from lightning_dopt.strategies.base.whole import WAY

_NEED_WHOLE = {"ModelPruning", "StochasticWeightAveraging", "WeightAveraging"}
NOT_WHOLE = (
    f"ShardedStrategy: this rank has only shards of the weights here; put code that needs whole ones into {WAY}; if a step uses "
    "them outside of their unit's forward, leave that part out of wrap"
)


class ShardError(ValueError, RuntimeError):
    """Code has taken a shard for whole weights. torch's own errors for that are RuntimeErrors."""


def guard(module: nn.Module) -> None:
    """Refuse to write the entries of a module's state dict, which are only this rank's shards."""
    for group in _private.groups_of(module):
        for owner, _, _ in _private.places_of(group):
            if _mark_shards not in owner._state_dict_hooks.values():
                owner._register_state_dict_hook(_mark_shards)  # type: ignore[no-untyped-call]


def explain(error: BaseException) -> None:
    """Give torch's error for an operation on shards and whole tensors a text that says what to do."""
    if _private.mixes_tensors(error):
        error.args = (NOT_WHOLE,)


@contextmanager
def explained() -> Iterator[None]:
    """Within the block, such errors become a :class:`ShardError`."""
    try:
        yield
    except RuntimeError as error:
        if _private.mixes_tensors(error):
            raise ShardError(NOT_WHOLE) from error
        raise


def refuse_callbacks(callbacks: Sequence[Any]) -> None:
    """Refuse callbacks that copy the module or replace its parameters.

    Raises:
        ValueError: there is one.
    """
    for callback in callbacks:
        if {cls.__name__ for cls in type(callback).__mro__} & _NEED_WHOLE:
            raise ValueError(
                f"ShardedStrategy: {type(callback).__name__} needs a whole model, which no rank has; leave it out"
            )


def refuse_sharded_loss(loss: Tensor) -> None:
    """Refuse a loss that was computed from shards.

    Raises:
        ShardError: it was.
    """
    if hasattr(loss, "to_local"):
        raise ShardError(
            "ShardedStrategy: the loss uses weights outside of their unit's forward, as a penalty over parameters() does; take the "
            "optimizer's weight_decay, or wrap=[], with which all weights are whole during a step"
        )


def _mark_shards(module: nn.Module, state: dict[str, Any], prefix: str, metadata: Any) -> None:
    for name in module._parameters:
        value = state.get(prefix + name)
        if hasattr(value, "to_local") and not isinstance(value, nn.Parameter):
            _marked(value, prefix + name)


def _marked(shard: Any, name: str) -> Any:
    """Let a sharded tensor refuse the calls with which pickle, numpy and safetensors would write it."""
    refuse, reference = partial(_refuse_writing, name), weakref.ref(shard)
    vars(shard).update(dict.fromkeys(("__reduce_ex__", "data_ptr", "untyped_storage", "storage", "numpy"), refuse))
    shard.__deepcopy__ = lambda memo: _marked(reference().clone(), name)  # type: ignore[union-attr]
    return shard


def _refuse_writing(name: str, *args: Any, **kwargs: Any) -> NoReturn:
    raise ShardError(
        f"ShardedStrategy: this rank has only a shard of '{name}'; take the state_dict and save it within {WAY}"
    )

"""``--model.channels_last`` and ``--model.compile``."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
from torch import nn

from lightning_dopt.strategies.base.whole import WholeModel

from .._common.errors import InputError

_VARIANTS = 8
"""The graphs that one block may need: for training and validation, whole and last batches, and with or without the EMA."""


def _is_divided(trainer: Any) -> bool:
    """Check for a strategy under which no rank has the whole model."""
    kinds = {kind.__name__ for kind in type(trainer.strategy).__mro__}
    return isinstance(trainer.strategy, WholeModel) or bool(kinds & {"FSDPStrategy", "ModelParallelStrategy"})


def uses_channels_last(wanted: bool | None, trainer: Any) -> bool:
    """Decide the layout of weights and images. ``None`` chooses channels-last on GPUs, unless the model is divided.

    Raises:
        InputError: it is wanted for a divided model.
    """
    if trainer is None:
        return bool(wanted)
    if wanted is None:
        return trainer.strategy.root_device.type == "cuda" and not _is_divided(trainer)
    if wanted:
        _require_whole_model("--model.channels_last", trainer)
    return wanted


def _require_whole_model(option: str, trainer: Any) -> None:
    if _is_divided(trainer):
        raise InputError(
            f"{option}: needs the whole model on each rank; remove it, or use a strategy such as slow_link"
        )


def compile_blocks(model: nn.Module, trainer: Any) -> None:
    """Compile each block of a network by itself, in place, so that the names of its weights stay.

    One graph would hand over all gradients at the end of the backward pass, and no bucket could be sent during it.
    """
    _require_whole_model("--model.compile", trainer)
    blocks = list(_blocks(model)) or [model]
    # Blocks of one class share a limit, beyond which torch would run them uncompiled.
    config: Any = torch._dynamo.config
    config.cache_size_limit = max(config.cache_size_limit, _VARIANTS * len(blocks))
    config.accumulated_cache_size_limit = max(config.accumulated_cache_size_limit, config.cache_size_limit)
    for block in blocks:
        block.compile()  # type: ignore[no-untyped-call]


def _blocks(module: nn.Module) -> Iterator[nn.Module]:
    """Yield the members of the outermost lists of layers, unless they are single layers or lists themselves."""
    for child in module.children():
        is_member = isinstance(module, nn.Sequential | nn.ModuleList)
        is_list = isinstance(child, nn.Sequential | nn.ModuleList)
        if is_member and not is_list and next(child.children(), None) is not None:
            yield child
        else:
            yield from _blocks(child)

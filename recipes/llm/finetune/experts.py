"""A mixture keeps most of its weights in stacks of experts, which are no linear layers."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from fnmatch import fnmatch
from typing import Any

from lightning.pytorch.utilities import rank_zero_info

from lightning_dopt.pretrained.layers import matrices
from lightning_dopt.pretrained.lora import experts_of

from ..._common.errors import InputError
from . import memory, pretrained


def _count(weights: Iterable[Any]) -> int:
    return sum(weight.numel() for weight in weights)


def refuse_quantization(name: str, ignored: Sequence[str]) -> None:
    """Refuse to quantize a model, before its weights are loaded, if most of its matrices would stay as they are."""
    model = memory.on_meta(name, "float32")
    if model is None or pretrained.is_quantized(name):
        return
    stacks = experts_of(model)
    kept = _count(stack for key, stack in stacks.items() if not any(fnmatch(key, pattern) for pattern in ignored))
    total = _count(stacks.values()) + _count(layer.weight for layer in matrices(model).values())
    if 2 * kept > total:
        raise InputError(
            f"--model.quantize=4: bitsandbytes cannot quantize the experts of {name}, which are {kept:,} of the {total:,} "
            "weights of its blocks; remove the option, or to quantize only the others, add "
            """--model.ignore_weights '["*.experts.*"]'"""
        )


def name_unadapted(model: Any) -> None:
    """Say how to train the experts if ``peft`` has given them no adapters. Theirs would multiply the bytes that are sent."""
    if any(".base_layer." not in name for name in experts_of(model)):
        rank_zero_info(
            "LoRA leaves the routed experts frozen. To train them: --model.lora_targets '[all-linear, experts]'"
        )

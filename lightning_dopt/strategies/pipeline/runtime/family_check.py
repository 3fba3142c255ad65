"""Compare the stages of a family that a user has registered with the uncut model."""

from __future__ import annotations

import copy
import warnings
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from lightning_dopt._utils.patch import kept_buffers, kept_modes
from lightning_dopt._utils.random import forked_random
from lightning_dopt.errors import RefusalError
from lightning_dopt.files import first_line

from .families import LLAMA, Family, block_stages, family_units, is_of_transformers, register_family

_TOKENS = 12
_NARROW = {
    "vocab_size": 64,
    "hidden_size": 32,
    "word_embed_proj_dim": 32,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "head_dim": 16,
    "rotary_dim": 8,
    "intermediate_size": 32,
    "moe_intermediate_size": 8,
    "ffn_dim": 32,
    "n_inner": 32,
    "sliding_window": _TOKENS // 3,
    "attention_chunk_size": _TOKENS // 3,
    "pad_token_id": 0,
    "initializer_range": 0.2,  # the usual small weights would hide a wrong mask
}
"""Entries of a configuration of ``transformers`` that make a model small. Its blocks keep their number and their kinds."""
_MOST_WEIGHTS = 50_000_000


@torch.no_grad()
def check_family(model: nn.Module, family: Family, starts: Sequence[int], example: Tensor | None) -> None:
    """Refuse stages that compute something else than the model. A model of ``transformers`` needs no weights for that.

    Args:
        model: The model.
        family: Its family.
        starts: The indices of the units that begin the stages after the first.
        example: An input, for a model that does not begin with an embedding.

    Raises:
        ValueError: the outputs differ, or the stages fail.
    """
    name = type(model).__name__
    with forked_random(torch.device("cpu"), 0):
        if is_of_transformers(model) and _takes_tokens(model, family):
            model = _narrow_copy(model, family) or model
            example = None
        if example is None and _takes_tokens(model, family):
            example = _tokens(model, family)
        with kept_modes(model), kept_buffers(model):
            wanted = _uncut_output(model.eval(), family, example)
            if wanted is None or example is None:
                warnings.warn(
                    f"the stages of {name} were not compared with the uncut model; that needs its weights and an "
                    "example_input_array",
                    stacklevel=1,
                )
                return
            fault = _fault(block_stages(model, family, starts), example, wanted)
    if fault:
        raise RefusalError(
            f"register_family({name}): {fault}; name all modules before and after the blocks, and pass only the hidden state "
            "from block to block"
        )


@torch.no_grad()
def try_layout_of_llama(model: nn.Module) -> str:
    """Register a model of ``transformers`` with Llama's family, if a cut before each block leaves its output as it is.

    Returns:
        Why it was not registered; nothing if it was.
    """
    try:
        units = family_units(model, LLAMA)
    except AttributeError as error:
        return first_line(error)
    held = {id(parameter) for _, unit in units for parameter in unit.parameters()}
    for name, parameter in model.named_parameters():
        if id(parameter) not in held:
            return f"{name} would be in no stage"
    with forked_random(torch.device("cpu"), 0):
        narrow = _narrow_copy(model, LLAMA)
        if narrow is None:
            return "no small copy of it can be made, to compare its stages with it"
        example = _tokens(narrow, LLAMA)
        wanted = narrow.eval()(example, **LLAMA.arguments)[0]
        fault = _fault(block_stages(narrow, LLAMA, range(1, len(units))), example, wanted)
    if not fault:
        register_family(type(model), LLAMA)
    return fault


def _takes_tokens(model: nn.Module, family: Family) -> bool:
    return isinstance(family_units(model, family)[0][1], nn.Embedding)


def _tokens(model: nn.Module, family: Family) -> Tensor:
    table = family_units(model, family)[0][1].get_parameter("weight")
    return torch.randint(len(table), (2, _TOKENS)).to(table.device)


def _narrow_copy(model: Any, family: Family) -> nn.Module | None:
    """Create the same architecture with a small width and random weights; ``None`` if it does not run at that width."""
    config = copy.deepcopy(model.config)
    text = config.get_text_config()
    try:
        for entry, value in _NARROW.items():
            is_derived = isinstance(getattr(type(text), entry, None), property)
            if getattr(text, entry, None) is not None and not is_derived:
                setattr(text, entry, value)
        with torch.device("meta"):
            if type(model)(config).num_parameters() > _MOST_WEIGHTS:
                return None
        narrow: nn.Module = type(model)(config)
        narrow(_tokens(narrow, family), **family.arguments)
    except Exception:  # each architecture has its own rules for sizes, and its own errors
        return None
    return narrow


def _uncut_output(model: nn.Module, family: Family, example: Tensor | None) -> Tensor | None:
    """Return the model's output; ``None`` if this rank lacks an input or some weights."""
    if example is None or any(p.is_meta or not all(p.stride()) for p in model.parameters()):
        return None
    try:
        output = model(example, **family.arguments)
    except (RuntimeError, IndexError, ValueError, AssertionError):  # the made-up tokens may be too many
        return None
    return output if isinstance(output, Tensor) else output[0]


def _fault(stages: Sequence[nn.Module], x: Tensor, wanted: Tensor) -> str:
    """Say how the stages differ from the model; empty if they do not."""
    try:
        for stage in stages:
            x = stage(x)
        gap = float((x - wanted).norm() / wanted.norm())
    except Exception as error:  # of the model's own forward
        return f"its stages fail with {type(error).__name__}: {first_line(error)}"
    if gap > max(1e-4, torch.finfo(wanted.dtype).eps):
        return f"the output of its stages differs from that of the uncut model by {gap:.2%}"
    return ""

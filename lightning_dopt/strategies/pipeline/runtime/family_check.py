"""Compare the stages of a family with the uncut model."""

from __future__ import annotations

import copy
import warnings
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from lightning_dopt._utils.patch import kept_buffers, kept_modes
from lightning_dopt._utils.random import forked_random
from lightning_dopt._utils.tensors import copied, map_tensors, tensors
from lightning_dopt.errors import RefusalError
from lightning_dopt.files import first_line

from .calls import Call
from .found import INSTEAD, TOKENS, FoundFamily, entries, find_family, takes_tokens
from .found_stage import found_stages
from .registered import Family, family_units, registered_stages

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
    "sliding_window": TOKENS // 3,
    "attention_chunk_size": TOKENS // 3,
    "pad_token_id": 0,
    "initializer_range": 0.2,  # the usual small weights would hide a wrong mask
}
"""Entries of a configuration of ``transformers`` that make a model small. Its blocks keep their number and their kinds."""
_MOST_WEIGHTS = 50_000_000
_HOST = torch.device("cpu")


def check_family(model: nn.Module, family: Family, starts: Sequence[int], example: Tensor | None) -> None:
    """Refuse stages of a registered family that compute something else than the model.

    Args:
        model: The model.
        family: Its family.
        starts: The indices of the units that begin the stages after the first.
        example: An input, for a model that does not begin with an embedding.

    Raises:
        ValueError: the outputs differ, or the stages fail.
    """
    first = family_units(model, family)[0][1]
    if example is None and isinstance(first, nn.Embedding):
        with forked_random(_HOST, 0):
            example = torch.randint(len(first.weight), (2, TOKENS)).to(first.weight.device)

    def uncut() -> Tensor:
        output = model(example, **family.arguments)
        return output if isinstance(output, Tensor) else output[0]

    advice = "name all modules before and after the blocks, and pass only the hidden state from block to block"
    in_stages = partial(nn.Sequential(*registered_stages(model, family, starts)), example)
    _compare(model, uncut, in_stages, f"register_family({type(model).__name__})", advice)


def check_found(family: FoundFamily, starts: Sequence[int]) -> None:
    """Do the same for a family that was found. A large language model is compared at a small width, with random weights."""
    model = family.frame.model
    is_large = sum(parameter.numel() for parameter in model.parameters()) > _MOST_WEIGHTS
    if takes_tokens(model) and (is_large or not _has_values(model)):
        family = _narrowed(family) or family
        model = family.frame.model

    def uncut() -> Any:
        with family.frame.without_cache():
            output = copied(family.example).apply(model.forward)
        return [part for key, part in entries(output).items() if key not in family.lacking]

    def in_stages() -> Any:
        stages = found_stages(family, starts)
        passed: Any = family.example.first
        for stage in stages:
            passed = stage(passed, family.example)
        return stages[-1].result(passed, family.example)

    _compare(model, uncut, in_stages, f"cut(model={type(model).__name__})", INSTEAD)


@torch.no_grad()
def _compare(model: nn.Module, uncut: Callable[[], Any], in_stages: Callable[[], Any], owner: str, advice: str) -> None:
    if not _has_values(model):
        _warn_unchecked(model, "this rank lacks some of its weights")
        return
    with kept_modes(model), kept_buffers(model):
        model.eval()
        try:
            with forked_random(_HOST, 0):
                wanted = list(tensors(uncut()))
        except Exception as error:  # its kernels may need a GPU, and made-up tokens may be too many
            _warn_unchecked(model, f"that needs an example_input_array on which it runs ({first_line(error)})")
            return
        try:
            with forked_random(_HOST, 0):
                gap = max(_gap(*pair) for pair in zip(tensors(in_stages()), wanted, strict=True))
        except Exception as error:  # of the model's own forward
            reason = f"{type(error).__name__}: {first_line(error)}"
            raise RefusalError(f"{owner}: its stages fail with {reason}; {advice}") from error
    if gap:
        raise RefusalError(
            f"{owner}: the output of its stages differs from that of the uncut model by {gap:.2%}; {advice}"
        )


def _gap(found: Tensor, wanted: Tensor) -> float:
    """Return the relative distance, or zero if rounding explains it."""
    rounding = max(1e-4, torch.finfo(wanted.dtype).eps) if wanted.is_floating_point() else 0.0
    finite = wanted.isfinite()  # the loss of samples without any label is NaN
    found = found[finite].float()
    wanted = wanted[finite].float()
    gap = float(((found - wanted).norm() / wanted.norm().clamp(min=1e-30)).nan_to_num(1.0))
    return gap if gap > rounding else 0.0


def _has_values(model: nn.Module) -> bool:
    return not any(parameter.is_meta or not all(parameter.stride()) for parameter in model.parameters())


def _warn_unchecked(model: nn.Module, reason: str) -> None:
    name = type(model).__name__
    warnings.warn(f"the stages of {name} were not compared with the uncut model; {reason}", stacklevel=1)


@torch.no_grad()
def _narrowed(family: FoundFamily) -> FoundFamily | None:
    """Return the family of the same architecture with a small width; ``None`` if it does not run at that width."""
    model: Any = family.frame.model
    config = copy.deepcopy(model.config)
    example: Call = map_tensors(family.example, _within_narrow_vocabulary)
    try:
        for part in (config.get_text_config(), getattr(config, "vision_config", None)):
            for entry, value in _NARROW.items():
                is_derived = isinstance(getattr(type(part), entry, None), property)
                if getattr(part, entry, None) is not None and not is_derived:
                    setattr(part, entry, value)
        with torch.device("meta"):
            if type(model)(config).num_parameters() > _MOST_WEIGHTS:
                return None
        with forked_random(_HOST, 0):
            narrow: nn.Module = type(model)(config)
            example.apply(narrow)
        found = find_family(narrow, example)
    except Exception:  # each architecture has its own rules for sizes, and its own errors
        return None
    return found if list(found.groups) == list(family.groups) else None


def _within_narrow_vocabulary(tensor: Tensor) -> Tensor:
    tensor = tensor.cpu()
    if tensor.dtype != torch.int64:
        return tensor
    return tensor.where(tensor < 0, tensor % _NARROW["vocab_size"])  # the label -100 stays

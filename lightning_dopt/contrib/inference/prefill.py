"""Read a prompt in chunks of the sequence that hide each other's messages (ISO)."""

from __future__ import annotations

from functools import partial
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor, nn

from lightning_dopt._utils.checks import check_int
from lightning_dopt.errors import RefusalError
from lightning_dopt.strategies.sharded.split import take_turns

_ATTENTION = {"full_attention", "sliding_attention", "chunked_attention"}
_BY_LENGTH = ("dynamic", "longrope")
"""Kinds of rotary tables that change with the length of a call."""


@torch.no_grad()
def prefill(
    model: nn.Module,
    tokens: Tensor,
    chunks: int = 2,
    *,
    attention_mask: Tensor | None = None,
    last_only: bool = False,
) -> tuple[Tensor, Any]:
    """Compute the logits and the cache of prompts. Collective under ``ShardedStrategy(split="tensor")``.

    The chunks take turns at the sums of the split layers: while that of one chunk travels, the next chunk computes the same layer,
    with the keys and values that the earlier ones have left in the cache. So one prompt is enough to hide messages. A model that is
    not split computes the chunks one after the other.

    Args:
        model: A causal language model of ``transformers``, in evaluation mode.
        tokens: Shape (batch, length).
        chunks: Consecutive parts of the sequence.
        attention_mask: Shape (batch, length), with 0 for padding. Positions count only the other tokens, as in ``generate``.
        last_only: Compute the logits of the last position only.

    Returns:
        The logits, shape (batch, length or 1, vocabulary), and the cache. To generate, leave the last token out of ``tokens``, and
        give ``generate`` the whole prompt with ``past_key_values=cache``.

    Raises:
        ValueError: tokens of another shape; a model that chunks would change.

    Source: Xiao and Su, "ISO: Overlap of Computation and Communication within Seqenence For LLM Inference", arXiv 2409.11155.
    """
    from transformers import DynamicCache

    check_int("prefill", "chunks", chunks, 1)
    if tokens.dim() != 2 or not tokens.numel() or (attention_mask is not None and attention_mask.shape != tokens.shape):
        raise RefusalError("prefill: tokens, and attention_mask if given, must have the shape (batch, length)")
    length = tokens.shape[1]
    _refuse_model(model, length)
    positions = torch.arange(length, device=tokens.device).expand_as(tokens)
    if attention_mask is not None:
        positions = (attention_mask.long().cumsum(1) - 1).clamp(min=0)
    # Without a configuration no layer drops old keys, and all masks take their size from the first layer. A later chunk begins
    # when the one before has passed that layer only.
    cache = DynamicCache()

    def read(first: int, end: int) -> Tensor:
        options = {"past_key_values": cache, "use_cache": True, "position_ids": positions[:, first:end]}
        if attention_mask is not None:
            options["attention_mask"] = attention_mask[:, :end]
        if last_only:
            options["logits_to_keep"] = 1
        return model(tokens[:, first:end], **options).logits

    bounds = sorted({length * k // chunks for k in range(chunks + 1)})
    logits = take_turns([partial(read, first, end) for first, end in pairwise(bounds)])
    if cache.get_seq_length() != length:
        raise RefusalError(f"prefill: {type(model).__name__} has not filled the cache; call the model itself")
    return logits[-1][:, -1:] if last_only else torch.cat(logits, 1), cache


def _refuse_model(model: Any, length: int) -> None:
    config, name = model.config.get_text_config(), type(model).__name__
    if model.training:
        raise RefusalError(f"prefill: {name} is in training mode; call eval() first")
    if set(getattr(config, "layer_types", None) or ()) - _ATTENTION or getattr(config, "is_causal", True) is False:
        raise RefusalError(f"prefill: {name} has layers other than causal attention; call the model itself")
    rope = getattr(config, "rope_parameters", None) or getattr(config, "rope_scaling", None) or {}
    if rope.get("rope_type") in _BY_LENGTH:
        limit = rope.get("original_max_position_embeddings") or config.max_position_embeddings
        if length > limit:
            raise RefusalError(
                f"prefill: the rotary tables of {name} change with the length beyond {limit} tokens; call the model itself"
            )

"""Generate a few texts with a trained model."""

from __future__ import annotations

from typing import Any

import torch

_SHOWN = 160
"""Characters that are shown of the end of a prompt."""


def generate(
    model: Any, tokenizer: Any, prompts: list[list[int]], tokens: int, limit: int | None, together: bool
) -> list[tuple[str, str]]:
    """Continue prompts with the likeliest tokens.

    Args:
        model: A causal language model.
        tokenizer: Its tokenizer.
        prompts: The tokens of each.
        tokens: The largest number of new tokens.
        limit: The largest number of positions of the model.
        together: All ranks generate, and must run equally many forward passes.

    Returns:
        The end of each prompt, and its continuation.
    """
    if limit is not None:
        tokens = min(tokens, limit // 2)
        prompts = [prompt[tokens - limit :] for prompt in prompts]
    longest, end = max(map(len, prompts)), tokenizer.eos_token_id
    ids = torch.tensor([[end] * (longest - len(prompt)) + prompt for prompt in prompts], device=model.device)
    mask = torch.tensor([[0] * (longest - len(prompt)) + [1] * len(prompt) for prompt in prompts], device=model.device)
    own = model.generation_config.eos_token_id
    ends = [end, *(own if isinstance(own, list) else [own] * (own is not None))]
    training = model.training
    model.eval()
    try:
        output = model.generate(
            input_ids=ids,
            attention_mask=mask,
            max_new_tokens=tokens,
            do_sample=False,
            use_cache=True,
            eos_token_id=ends,
            pad_token_id=end,
            synced_gpus=together,
        )
    finally:
        model.train(training)
    given = tokenizer.batch_decode(prompts, skip_special_tokens=True)
    new = tokenizer.batch_decode(output[:, longest:].tolist(), skip_special_tokens=True)
    return [(prompt[-_SHOWN:], text) for prompt, text in zip(given, new, strict=True)]

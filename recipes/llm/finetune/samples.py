"""Generate a few texts with a trained model."""

from __future__ import annotations

import os
from typing import Any

import torch

from lightning_dopt.files.terminal import printable
from lightning_dopt.pretrained.causal_lm import stop_tokens

from .template import STAND_IN

_SHOWN = 160
"""Characters that are shown of the end of a prompt."""


def generate(
    model: Any, tokenizer: Any, prompts: list[list[int]], tokens: int, limit: int | None, together: bool
) -> list[str]:
    """Continue prompts with the likeliest tokens.

    Args:
        model: A causal language model.
        tokenizer: Its tokenizer.
        prompts: The tokens of each.
        tokens: The largest number of new tokens.
        limit: The largest number of positions of the model.
        together: All ranks generate, and must run equally many forward passes.

    Returns:
        The continuation of each prompt.
    """
    if limit is not None:
        tokens = min(tokens, limit // 2)
        prompts = [prompt[tokens - limit :] for prompt in prompts]
    longest = max(map(len, prompts))
    end = tokenizer.eos_token_id
    # Prompts are padded on the left, so that all continue at the same position.
    ids = torch.tensor([[end] * (longest - len(prompt)) + prompt for prompt in prompts], device=model.device)
    mask = torch.tensor([[0] * (longest - len(prompt)) + [1] * len(prompt) for prompt in prompts], device=model.device)
    training = model.training
    model.eval()
    try:
        output = model.generate(
            input_ids=ids,
            attention_mask=mask,
            max_new_tokens=tokens,
            do_sample=False,
            use_cache=True,
            eos_token_id=stop_tokens(model, tokenizer),
            pad_token_id=end,
            synced_gpus=together,
        )
    finally:
        model.train(training)
    return list(tokenizer.batch_decode(output[:, longest:].tolist(), skip_special_tokens=True))


def as_text(tokenizer: Any, prompt: list[int], answer: list[int], generated: str, tokens: int) -> str:
    """Lay out a prompt, the generated text, and the first ``tokens`` tokens of the answer in the data."""
    given = _last_message(tokenizer, prompt)
    if len(given) > _SHOWN:
        given = f"... {given[-_SHOWN:]}"
    reference = tokenizer.decode(answer[:tokens], skip_special_tokens=True)
    if tokenizer.decode(answer[tokens:], skip_special_tokens=True):
        reference += " ..."
    lines = []
    for name, text in (("prompt:", given), ("generated:", generated), ("reference:", reference)):
        head = f"  {name:<11}"
        lines.append(head + printable(text.strip()).replace("\n", "\n" + " " * len(head)))
    return "\n".join(lines)


def _last_message(tokenizer: Any, prompt: list[int]) -> str:
    """Return the user's last message without what the template writes around it; of any other prompt, all its text."""
    whole = str(tokenizer.decode(prompt, skip_special_tokens=True))
    trial = [{"role": role, "content": STAND_IN} for role in ("user", "assistant", "user")]
    try:
        written = tokenizer.apply_chat_template(trial, tokenize=False, add_generation_prompt=True)
        first, _, later, closing = written.split(STAND_IN)
    except Exception:  # there may be no template, and a template may raise anything
        return whole
    # The template opens a user's message with the common end of what it writes before the first and before a later one.
    opening = os.path.commonprefix([first[::-1], later[::-1]])[::-1].strip()  # noqa: RUF071 (these are no paths)
    text = str(tokenizer.decode(prompt, clean_up_tokenization_spaces=False)).rstrip()
    if not opening or opening not in text or not text.endswith(closing.strip()):
        return whole
    return text.removesuffix(closing.strip()).rpartition(opening)[2]

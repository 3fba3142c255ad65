"""Show the examples of ``llm/finetune`` as the model will see them."""

from __future__ import annotations

from itertools import groupby
from typing import Any

import torch
from torch import Tensor

_OPEN = "⟦"
_CLOSE = "⟧"
_SHOWN = 300
"""Characters that are shown of each end of a long passage."""

LEGEND = f"{_OPEN}...{_CLOSE} is trained on"


def marked(ids: Tensor, marks: Tensor, tokenizer: Any) -> str:
    """Return the text of an example, with brackets around the tokens that have a loss."""
    pieces = []
    flags = [0, *marks[1:].tolist()]  # nothing predicts the first token
    for trained, group in groupby(zip(ids.tolist(), flags, strict=True), key=lambda pair: pair[1]):
        text = tokenizer.decode([token for token, _ in group], clean_up_tokenization_spaces=False)
        if len(text) > 3 * _SHOWN:
            text = f"{text[:_SHOWN]} [{len(text) - 2 * _SHOWN:,} more characters] {text[-_SHOWN:]}"
        if trained:
            text = f"{_OPEN}{text}{_CLOSE}"
        pieces.append(text)
    return "".join(pieces)


def chosen(size: int, count: int) -> list[int]:
    """Return the indices of some examples, spread over all."""
    return torch.linspace(0, size - 1, min(count, size), dtype=torch.float64).round().long().tolist()


def spread(counts: Tensor) -> str:
    """Return the smallest, the median and the largest of some counts."""
    return f"{int(counts.min()):,} to {int(counts.max()):,}, median {int(counts.median()):,}"

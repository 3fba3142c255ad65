"""Weighted sums of the exact messages of neighbors."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from lightning_dopt.engine.storage import PART


def absorbed(weights: Mapping[int, float], got: Mapping[int, Tensor], rank: int) -> dict[int, float]:
    """The weights of a row after this rank has taken over those of the messages that did not arrive."""
    left = {j: weight for j, weight in weights.items() if j in got}
    missing = sum(weight for j, weight in weights.items() if j not in got)
    return {**left, rank: left.get(rank, 0.0) + missing} if missing else left


def weighted(got: Mapping[int, Tensor], weights: Mapping[int, float], out: Tensor) -> Tensor:
    """The weighted sum of exact messages, in ascending order of rank, without a pass to clear ``out`` first."""
    first, *others = [j for j in sorted(got) if j in weights]
    torch.mul(got[first].view(out.dtype), weights[first], out=out)
    for j in others:
        out.add_(got[j].view(out.dtype), alpha=weights[j])
    return out


def weighted_in_place(got: Mapping[int, Tensor], weights: Mapping[int, float], message: Tensor) -> Tensor:
    """:func:`weighted` into this rank's own message, in parts that stay in cache."""
    length, size = PART // 8 if message.is_cpu else 4 * PART, message.itemsize
    scratch = message.new_empty(min(length, message.numel()))
    for k, part in enumerate(torch.split(message, length)):
        those = {j: payload[k * length * size :][: part.nbytes] for j, payload in got.items()}
        part.copy_(weighted(those, weights, scratch[: len(part)]))
    return message

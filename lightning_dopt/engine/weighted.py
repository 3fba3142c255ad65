"""Weighted sums of the exact messages of neighbors."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from lightning_dopt.engine.storage import PART


def absorbed(weights: Mapping[int, float], payloads: Mapping[int, Tensor], rank: int) -> dict[int, float]:
    """The weights of a row after this rank has taken over pieces of the messages that did not arrive."""
    left = {j: weight for j, weight in weights.items() if j in payloads}
    missing = sum(weight for j, weight in weights.items() if j not in payloads)
    if missing:
        left[rank] = left.get(rank, 0.0) + missing
    return left


def weighted(payloads: Mapping[int, Tensor], weights: Mapping[int, float], out: Tensor) -> Tensor:
    """The weighted sum of exact messages, in ascending order of rank, without a pass to clear ``out`` first."""
    first, *others = [j for j in sorted(payloads) if j in weights]
    torch.mul(payloads[first].view(out.dtype), weights[first], out=out)
    for j in others:
        out.add_(payloads[j].view(out.dtype), alpha=weights[j])
    return out


def weighted_in_place(payloads: Mapping[int, Tensor], weights: Mapping[int, float], message: Tensor) -> Tensor:
    """:func:`weighted` into this rank's own message, in parts that stay in cache."""
    length = PART // 8 if message.is_cpu else 4 * PART
    size = message.itemsize
    scratch = message.new_empty(min(length, message.numel()))
    for k, part in enumerate(torch.split(message, length)):
        pieces = {j: payload[k * length * size :][: part.nbytes] for j, payload in payloads.items()}
        part.copy_(weighted(pieces, weights, scratch[: len(part)]))
    return message

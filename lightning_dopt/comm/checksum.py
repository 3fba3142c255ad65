"""Checksums of messages: eight bytes at the end, with which the receiver detects damage."""

from __future__ import annotations

from functools import lru_cache

import torch
from torch import Tensor

from lightning_dopt._random import key

CHECKSUM_BYTES = 8
"""Length of a checksum."""

_TILE = 1 << 15
"""Words of eight bytes that are processed at a time, few enough for the cache of a CPU."""
_TILES = 32
"""Tiles at a time on an accelerator, so that scratch does not grow with the model."""
_LOW = 0xFFFFFFFF


def with_checksum(payload: Tensor, stamp: int) -> Tensor:
    """Return a copy of a 1-D ``uint8`` message with its checksum at the end; ``stamp`` identifies sender and step."""
    return torch.cat([payload, digest(payload, stamp).view(1).view(torch.uint8)])


def is_intact(message: Tensor, stamp: int) -> Tensor:
    """Return whether a message with checksum is undamaged and has this stamp: one bool, on the device of the message."""
    checksum = message[-CHECKSUM_BYTES:].clone().view(torch.int64)
    return (checksum == digest(message[:-CHECKSUM_BYTES], stamp)).view(())


def digest(data: Tensor, stamp: int = 0) -> Tensor:
    """Compute a 64-bit checksum of a 1-D ``uint8`` tensor. It depends on all bytes, their order and number, and ``stamp``.

    With words ``w_i`` of eight bytes (the last one padded with zeros) it is ``sum_i m_i f(w_i)`` modulo ``2^64``. ``f``
    (the high half of a word XORed into its low half) and the products with odd ``m_i`` are invertible, so damage within
    one word, such as a flipped bit, always changes the sum. Damage of several words is missed with a probability of at
    most about ``2^-32`` for the worst patterns and ``2^-64`` for random bytes. This does not protect against an
    adversary.

    Returns:
        A scalar int64 tensor on the device of ``data``.
    """
    length = data.numel()
    total = torch.full((), key(stamp, length), dtype=torch.int64, device=data.device)
    whole = length // 8 * 8
    if whole:
        total += _sum(_words(data[:whole]), data.device)
    if whole < length:
        tail = data.new_zeros(8)
        tail[: length - whole] = data[whole:]
        total += _mixed(tail.view(torch.int64)).mul_(key(length, whole) | 1).view(())
    return total


def _words(data: Tensor) -> Tensor:
    aligned = data.is_contiguous() and data.storage_offset() % 8 == 0
    return (data if aligned else data.clone(memory_format=torch.contiguous_format)).view(torch.int64)


def _sum(words: Tensor, device: torch.device) -> Tensor:
    """Return ``sum_i m_i f(w_i)``. ``m_i`` is an odd number for the position within a tile times one for the tile."""
    count = -(-words.numel() // _TILE)
    within, tiles = _multipliers(0, _TILE, device), _multipliers(1, count, device)
    if device.type == "cpu":
        scratch, parts = torch.empty(min(_TILE, words.numel()), dtype=torch.int64), []
        for first in range(0, words.numel(), _TILE):
            part = words[first : first + _TILE]
            parts.append(torch.dot(_mixed(part, scratch[: part.numel()]), within[: part.numel()]))
        return (torch.stack(parts) * tiles).sum()
    sums = []
    for part in torch.split(words, _TILES * _TILE):
        filled = torch.nn.functional.pad(_mixed(part), (0, -part.numel() % _TILE))
        sums.append(filled.view(-1, _TILE).mul_(within).sum(1))
    return (torch.cat(sums) * tiles).sum()


def _mixed(words: Tensor, out: Tensor | None = None) -> Tensor:
    """``w xor (w >> 32)``, so that all bits of a word reach the high bits of its product."""
    return torch.bitwise_right_shift(words, 32, out=out).bitwise_and_(_LOW).bitwise_xor_(words)


@lru_cache(maxsize=16)
def _multipliers(which: int, count: int, device: torch.device) -> Tensor:
    """Return random odd numbers, the same on all ranks."""
    generator = torch.Generator().manual_seed(key(which))
    return torch.randint(-(2**63), 2**63 - 1, (count,), generator=generator).bitwise_or_(1).to(device)

"""Checksums of messages: eight bytes at the end, with which the receiver detects damage."""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache

import numpy as np
import torch
from torch import Tensor

from lightning_dopt._utils.random import key

CHECKSUM_BYTES = 8
"""Length of a checksum."""

_TILE = 1 << 15
"""Words of eight bytes that are processed at a time, few enough for the cache of a CPU."""
_TILES = 32
"""Tiles at a time on an accelerator, so that scratch does not grow with the model."""
_LOW = 0xFFFFFFFF
_HALF = np.uint64(32)


def with_checksum(payload: Tensor, stamp: int) -> Tensor:
    """Return a copy of a 1-D ``uint8`` message with its checksum at the end; ``stamp`` identifies sender and step."""
    return torch.cat([payload, digest(payload, stamp).view(1).view(torch.uint8)])


def is_intact(message: Tensor, stamp: int) -> Tensor:
    """Return whether a message with checksum is undamaged and has this stamp: one bool, on the device of the message."""
    checksum = message[-CHECKSUM_BYTES:].clone().view(torch.int64)  # a copy is aligned for int64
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
    if _is_on_host(data):
        return torch.tensor(_host_digest(data, stamp), dtype=torch.int64, device="cpu")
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


def digest_each(stamped: Iterable[tuple[Tensor, int]]) -> list[int]:
    """Return the :func:`digest` of each pair of data and stamp. An accelerator is waited for once, not for each tensor."""
    found: list[int] = []
    pending: dict[torch.device, dict[int, Tensor]] = {}
    for data, stamp in stamped:
        if _is_on_host(data):
            found.append(_host_digest(data, stamp))
        else:
            pending.setdefault(data.device, {})[len(found)] = digest(data, stamp)
            found.append(0)
    for sums in pending.values():
        for position, value in zip(sums, torch.stack(list(sums.values())).tolist(), strict=True):
            found[position] = value
    return found


def _is_on_host(data: Tensor) -> bool:
    return data.is_cpu and type(data) is Tensor


def _host_digest(data: Tensor, stamp: int) -> int:
    """:func:`digest` by NumPy, where a small tensor takes a third of the time."""
    length = data.numel()
    total = key(stamp, length)
    whole = length // 8 * 8
    # Tensor.numpy() would forbid resizing the storage for good, which is how FSDP frees weights.
    octets = np.from_dlpack(data.contiguous()) if length else np.empty(0, np.uint8)
    words = octets[:whole].view(np.uint64)
    within = _host_multipliers(0, _TILE)
    tiles = _host_multipliers(1, _room(len(words)))
    scratch = np.empty(min(_TILE, len(words)), np.uint64)
    for tile, first in enumerate(range(0, len(words), _TILE)):
        part = words[first : first + _TILE]
        mixed = np.right_shift(part, _HALF, out=scratch[: len(part)])
        mixed ^= part
        total += int(mixed.dot(within[: len(part)])) * int(tiles[tile])
    if whole < length:
        tail = int.from_bytes(octets[whole:].tobytes(), "little")
        total += (tail ^ tail >> 32) * (key(length, whole) | 1)
    return (total + 2**63) % 2**64 - 2**63  # wraps around as int64 does on a device


def _words(data: Tensor) -> Tensor:
    aligned = data.is_contiguous() and data.storage_offset() % 8 == 0  # else view() refuses int64
    if not aligned:
        data = data.clone(memory_format=torch.contiguous_format)
    return data.view(torch.int64)


def _sum(words: Tensor, device: torch.device) -> Tensor:
    """Return ``sum_i m_i f(w_i)``. ``m_i`` is an odd number for the position within a tile times one for the tile."""
    within = _multipliers(0, _TILE, device)
    tiles = _multipliers(1, _room(len(words)), device)
    if len(words) <= _TILE:  # padding would take most of the time
        return _mixed(words).mul_(within[: len(words)]).sum().mul_(tiles[0])
    sums = []
    for part in torch.split(words, _TILES * _TILE):
        filled = torch.nn.functional.pad(_mixed(part), (0, -part.numel() % _TILE))
        sums.append(filled.view(-1, _TILE).mul_(within).sum(1))
    each = torch.cat(sums)
    return (each * tiles[: len(each)]).sum()


def _mixed(words: Tensor) -> Tensor:
    """``w xor (w >> 32)``, so that all bits of a word reach the high bits of its product."""
    return torch.bitwise_right_shift(words, 32).bitwise_and_(_LOW).bitwise_xor_(words)


def _room(words: int) -> int:
    """A power of two above the number of tiles, so that few lists of multipliers serve all lengths."""
    return 1 << (words // _TILE | 255).bit_length()


@lru_cache(maxsize=16)
def _multipliers(which: int, count: int, device: torch.device) -> Tensor:
    """Return random odd numbers, the same on all ranks. A longer list begins with the shorter one."""
    generator = torch.Generator().manual_seed(key(which))
    return torch.randint(-(2**63), 2**63 - 1, (count,), generator=generator, device="cpu").bitwise_or_(1).to(device)


@lru_cache(maxsize=16)
def _host_multipliers(which: int, count: int) -> np.ndarray:
    return _multipliers(which, count, torch.device("cpu")).numpy().view(np.uint64)

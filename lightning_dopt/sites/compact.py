"""Tensors as integers of 4, 8 or 16 bits, with one scale for each block of values.

A compact snapshot loses nothing, because all sites round their anchors to these values before it is written.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor

WEIGHT_BITS, MOMENTUM_BITS = 16, 4
BLOCK = 128
FEWEST = 1024
"""Tensors with fewer values stay exact."""
_CHUNK = 1 << 18  # values that are converted at once, which bounds the memory
_EXPONENT, _DOUBLE = 0x7F800000, 0x00800000  # bits of a float32


def bytes_per_value(bits: int) -> float:
    """Return the size of a value with its share of a scale."""
    return bits / 8 + 2 / BLOCK


def round_(values: Tensor, bits: int) -> None:
    """Round a tensor in place, so that :func:`exactly` can pack it."""
    if _can_pack(values):
        for chunk in _chunks(values):
            chunk.copy_(_product(*_quantized(chunk.cpu(), bits, repeatable=True), len(chunk)))


def exactly(values: Tensor, bits: int) -> Any:
    """Return a tensor packed if that loses nothing, and else as it is."""
    return _packed(values, bits, exact=True)


def roughly(values: Tensor, bits: int) -> Any:
    """Return a tensor packed, unless it is small or not finite."""
    return _packed(values, bits, exact=False)


def unpacked(tree: Any) -> Any:
    """Return nested dictionaries with tensors in place of all packed ones."""
    if not isinstance(tree, dict):
        return tree
    if "packed bits" not in tree:
        return {name: unpacked(entry) for name, entry in tree.items()}
    values = torch.empty(tree["shape"], dtype=torch.float32, device="cpu")
    blocks = _CHUNK // BLOCK
    parts = zip(_chunks(values), tree["levels"].split(blocks), tree["scales"].split(blocks), strict=True)
    for chunk, levels, scales in parts:
        if tree["packed bits"] == 4:
            levels = torch.cat([levels >> 4, levels & 15], dim=1).to(torch.int8) - 8
        chunk.copy_(_product(levels, scales, len(chunk)))
    return values


def _can_pack(values: Tensor) -> bool:
    return values.dtype == torch.float32 and values.numel() >= FEWEST and bool(values.sum().isfinite())


def _chunks(values: Tensor) -> Iterator[Tensor]:
    yield from torch.split(values.view(-1), _CHUNK)


def _packed(values: Tensor, bits: int, exact: bool) -> Any:
    if not _can_pack(values):
        return values
    all_levels = []
    all_scales = []
    for chunk in map(Tensor.cpu, _chunks(values)):
        levels, scales = _quantized(chunk, bits, repeatable=exact)
        if exact and not torch.equal(_product(levels, scales, len(chunk)), chunk):
            return values
        if bits == 4:
            high, low = (levels + 8).to(torch.uint8).chunk(2, dim=1)
            levels = high << 4 | low
        all_levels.append(levels)
        all_scales.append(scales)
    shape = list(values.shape)
    return {"packed bits": bits, "shape": shape, "levels": torch.cat(all_levels), "scales": torch.cat(all_scales)}


def _quantized(values: Tensor, bits: int, repeatable: bool) -> tuple[Tensor, Tensor]:
    """Return integers and scales, with a row for each block. ``repeatable``: rounding again must change nothing."""
    blocks = torch.nn.functional.pad(values, (0, -len(values) % BLOCK)).view(-1, BLOCK)
    top = 2 ** (bits - 1) - 1
    # With the quarter, a block that has been rounded up to the top level keeps its scale.
    scales = blocks.abs().amax(dim=1, keepdim=True) / (top + 0.25)
    if repeatable:  # the next power of two, by which division and multiplication are exact on any hardware
        scales = ((scales.view(torch.int32) & _EXPONENT) + _DOUBLE).view(torch.float32)
    else:  # a scale that is rounded down would clip the largest value
        scales *= 1 + torch.finfo(torch.bfloat16).eps
    scales = scales.clamp(min=torch.finfo(torch.float32).tiny).bfloat16()
    levels = (blocks / scales.float()).round_().clamp_(-top, top)
    return levels.to(torch.int16 if bits > 8 else torch.int8), scales


def _product(levels: Tensor, scales: Tensor, length: int) -> Tensor:
    return (levels.float() * scales.float()).view(-1)[:length]

"""The rounding errors of a mean, which travel with it for the tensors that need them.

Control variates add up each site's departure from the mean. An error of the mean is the same at all sites, so it would move the
sum of the variates from zero. An offer therefore names its corrected tensors, and their means come with the remainder in 16 bits.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from lightning_dopt_command.store.log import Offer

from .fragments import FlatFragment, StoredPiece

NOTE = "remainders"
"""The key of an offer's note: a hexadecimal number with one bit for each tensor of the round."""
_DTYPE = torch.bfloat16

Remainders = list[tuple[int, Tensor]]
"""Runs of values, each with its first position in a piece."""


def _names_in(fragments: Iterable[FlatFragment]) -> list[str]:
    return [name for fragment in fragments for name in fragment.names]


def asking_for(offer: Offer, names: Collection[str], fragments: Sequence[FlatFragment]) -> Offer:
    """Return an offer that asks for the remainders of some tensors of its round."""
    mask = sum(1 << position for position, name in enumerate(_names_in(fragments)) if name in names)
    return replace(offer, notes={**(offer.notes or {}), NOTE: f"{mask:x}"})


def wanted(offers: Iterable[Offer], fragments: Sequence[FlatFragment]) -> set[str]:
    """Return the names of the tensors for which any offer asks."""
    mask = 0
    for offer in offers:
        note = (offer.notes or {}).get(NOTE)
        if isinstance(note, str) and re.fullmatch("[0-9a-f]+", note):
            mask |= int(note, 16)
    return {name for position, name in enumerate(_names_in(fragments)) if mask >> position & 1}


def _ranges(piece: StoredPiece, names: Collection[str]) -> list[slice]:
    """Return where the tensors lie in a piece; nowhere if its mean is exact."""
    if piece.packing is None or not names:
        return []
    ranges = []
    for field in piece.fragment.fields:
        start = max(field.offset, piece.start)
        stop = min(field.offset + field.numel, piece.stop)
        if field.name in names and start < stop:
            ranges.append(slice(start - piece.start, stop - piece.start))
    return ranges


def nbytes(piece: StoredPiece, names: Collection[str]) -> int:
    """Return the bytes that the remainders of some tensors add to the mean of a piece."""
    return _DTYPE.itemsize * sum(place.stop - place.start for place in _ranges(piece, names))


def of(piece: StoredPiece, names: Collection[str], exact: Tensor, message: Tensor, step: int) -> Remainders:
    """Return what the ``message`` with the mean of a piece lacks in some tensors. This overwrites ``exact``."""
    ranges = _ranges(piece, names)
    if ranges:
        piece.decode_add(message, step, exact, -1.0, mean=True)
    return [(place.start, exact[place].to(_DTYPE).cpu()) for place in ranges]


def add(remainders: Remainders, mean: Tensor) -> None:
    """Add remainders to the decoded mean of their piece."""
    for start, values in remainders:
        mean[start : start + len(values)] += values.to(mean.device)

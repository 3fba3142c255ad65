"""Keep parameters with a learning rate of zero where they are, although a codec such as signs has no zero.

An offer lists the ranges of its pieces that hold such parameters, as ``piece:start:stop``. Records repeat it, so all sites and
an export leave the same values out.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

import torch
from torch import Tensor

from lightning_dopt_command.store.log import Offer

from .fragments import FlatFragment, StoredPiece

_RANGE = re.compile(r"(\d{1,12}):(\d{1,12}):(\d{1,12})")


def ranges(fragment: FlatFragment, anchor: Tensor, live: Tensor) -> Iterator[str]:
    """Yield the ranges for the offer of a fragment."""
    spans: list[range] = []
    for field in fragment.fields:
        # A parameter may have been trained before a restart.
        if field.name in fragment.sender.without_rate and torch.equal(field.of(anchor), field.of(live)):
            start = field.offset
            if spans and spans[-1].stop == start:
                start = spans.pop().start
            spans.append(range(start, field.offset + field.numel))
    for piece in fragment.pieces:
        for span in spans:
            start = max(span.start, piece.start) - piece.start
            stop = min(span.stop, piece.stop) - piece.start
            if start < stop and piece.packing is not None:
                yield f"{piece.number}:{start}:{stop}"


def decode_add(piece: StoredPiece, offer: Offer, message: Tensor, out: Tensor, weight: float) -> None:
    """Add ``weight`` times the message of an offer to ``out``, except in the ranges that the offer lists."""
    listed = _RANGE.findall(offer.unmoved)
    spared = [slice(int(start), int(stop)) for number, start, stop in listed if int(number) == piece.number]
    if not spared:
        piece.of(offer).decode_add(message, offer.step, out, weight)
        return
    values = torch.zeros_like(out)
    piece.of(offer).decode_add(message, offer.step, values, weight)
    for span in spared:
        values[span] = 0.0
    out.add_(values)

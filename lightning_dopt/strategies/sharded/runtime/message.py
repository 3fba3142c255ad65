"""Encode a rank's shard of a group of parameters as bytes."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby

import torch
from torch import Tensor

from lightning_dopt.compress._precision import full_precision
from lightning_dopt.compress._wire import as_bytes, section
from lightning_dopt.compress.base import Compressor

Parts = Sequence[tuple[int, bool]]
"""Layout of a shard: the number of elements of each parameter, and whether they are sent uncompressed."""


class Message:
    """Encodes a shard: first the uncompressed elements, then all others as one message of the compressor.

    Args:
        compressor: Compressor of the other elements.
        parts: See :data:`Parts`.
        dtype: dtype of the shard, and of its uncompressed elements.
    """

    def __init__(self, compressor: Compressor, parts: Parts, dtype: torch.dtype) -> None:
        self.compressor, self.dtype = compressor, dtype
        self.exact = sum(n for n, exact in parts if exact)
        self.packed = sum(n for n, exact in parts if not exact)
        self._runs = list(_merged(parts))

    @property
    def nbytes(self) -> int:
        """Length in bytes."""
        return self.exact * self.dtype.itemsize + (self.compressor.payload_bytes((self.packed,)) if self.packed else 0)

    def pack(self, share: Tensor, seed: int) -> Tensor:
        """Encode a shard (1-D, contiguous) as bytes."""
        pieces = [as_bytes(v) for v in self._pieces(share, exact=True)]
        if self.packed:
            values = self._pieces(share, exact=False)
            with full_precision(share.device):  # weights are gathered during forward
                pieces.append(self.compressor.encode(values[0] if len(values) == 1 else torch.cat(values), seed))
        return pieces[0] if len(pieces) == 1 else torch.cat(pieces)

    def unpack_add(self, payload: Tensor, out: Tensor, seed: int) -> None:
        """Add the decoded shard to ``out`` (1-D, contiguous, any floating point type)."""
        place = 0
        for target in self._pieces(out, exact=True):
            target.add_(section(payload, place * self.dtype.itemsize, target.numel(), self.dtype))
            place += target.numel()
        if not self.packed:
            return
        body, targets = payload[self.exact * self.dtype.itemsize :], self._pieces(out, exact=False)
        with full_precision(out.device):
            if len(targets) == 1:
                self.compressor.decode_add(body, targets[0], 1.0, seed)
                return
            values = self.compressor.decode(body, (self.packed,), torch.promote_types(out.dtype, torch.float32), seed)
        for target, value in zip(targets, torch.split(values, [t.numel() for t in targets]), strict=True):
            target.add_(value)

    def _pieces(self, share: Tensor, exact: bool) -> list[Tensor]:
        return [share[first:last] for first, last, as_is in self._runs if as_is == exact]


def _merged(parts: Parts) -> Iterator[tuple[int, int, bool]]:
    """Merge neighboring parts of the same kind into runs ``(first, last, exact)``."""
    last = 0
    for exact, run in groupby(parts, key=lambda part: part[1]):
        first, last = last, last + sum(count for count, _ in run)
        if last > first:
            yield first, last, exact

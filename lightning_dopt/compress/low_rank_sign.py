"""Send the two strongest directions of a matrix as they are, and the signs of the rest."""

from __future__ import annotations

import torch
from torch import Tensor
from typing_extensions import override

from lightning_dopt._utils.products import matmul
from lightning_dopt.compress._wire import section
from lightning_dopt.compress.base import Compressor, Shape, numel
from lightning_dopt.compress.sign import Sign

_RANK = 2
_ITERATIONS = 3
_TINY = 1e-30


class LowRankSign(Compressor):
    """A rank-2 approximation in bfloat16, and :class:`Sign` for the rest: ``4 (a + b)`` more bytes for a matrix of a x b.

    A few directions dominate the gradient of a machine with its own classes, and cancel in the mean. Plain signs would carry
    little else. Vectors and matrices with a side of at most 2 get only signs. Biased: use it inside an error memory.

    Args:
        block: Elements that share the scale of their signs.
    """

    layerwise = True

    def __init__(self, block: int = 512) -> None:
        self.block = Sign(block).block

    @override
    def payload_bytes(self, shape: Shape) -> int:
        return _factor_bytes(shape) + Sign(self.block).payload_bytes(shape)

    @override
    def floats_at(self, shape: Shape) -> tuple[int, int]:
        _, scales = Sign(self.block).floats_at(shape)
        return _factor_bytes(shape), scales

    @override
    def encode(self, x: Tensor, seed: int = 0) -> Tensor:
        if not _factor_bytes(x.shape):
            return Sign(self.block).encode(x)
        rest = x.detach().flatten(1).to(torch.float32, copy=True, memory_format=torch.contiguous_format)
        factors = []
        for _ in range(_RANK):
            left, right = _strongest(rest)
            rest.addcmul_(left.float(), right.float(), value=-1)
            factors += [left.flatten(), right.flatten()]
        return torch.cat([torch.cat(factors).view(torch.uint8), Sign(self.block).encode(rest)])

    @override
    @torch.no_grad()
    def decode_add(self, payload: Tensor, out: Tensor, weight: float = 1.0, seed: int = 0) -> None:
        start = _factor_bytes(out.shape)
        value = Sign(self.block).decode(payload[start:], out.shape)
        if start:
            rows = len(out)
            # Products of bfloat16 are exact in float32, so all machines decode the same.
            for pair in section(payload, 0, start // 2, torch.bfloat16).float().chunk(_RANK):
                value.view(rows, -1).addcmul_(pair[:rows, None], pair[rows:])
        out.add_(value.to(out.dtype), alpha=weight)


def _factor_bytes(shape: Shape) -> int:
    rows, columns = numel(shape[:1]), numel(shape[1:])
    return 2 * _RANK * (rows + columns) if min(rows, columns) > _RANK else 0


def _strongest(matrix: Tensor) -> tuple[Tensor, Tensor]:
    """Return a column and a row with a product near the matrix, by power iteration from its largest row."""
    peaks = matrix.abs().amax(dim=1)
    right = matrix.index_select(0, peaks.argmax().view(1))
    for _ in range(_ITERATIONS):
        left = _unit(matmul(matrix, _unit(right).T))
        right = matmul(left.T, matrix)
    # The factors of a huge matrix overflow, so it is left to the signs.
    fits = peaks.max() < 1 / _TINY
    return left.where(fits, 0.0).bfloat16(), right.where(fits, 0.0).bfloat16()


def _unit(vector: Tensor) -> Tensor:
    # The squares of the elements themselves could overflow or vanish.
    vector = vector / vector.abs().amax().clamp(min=_TINY)
    return vector.div_(vector.norm().clamp(min=_TINY))

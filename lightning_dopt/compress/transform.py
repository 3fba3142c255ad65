"""Send the largest coefficients of a discrete cosine transform (DeMo)."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from functools import lru_cache, partial

import torch
from torch import Tensor
from torch.nn.functional import pad

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt._utils.products import matmul
from lightning_dopt.compress._wire import DEVICE_TILE, TILE, check_length
from lightning_dopt.compress.base import Compressor, Rule, Shape, combined, numel
from lightning_dopt.compress.sparse_blocks import BlockTopK
from lightning_dopt.errors import RefusalError

_LARGE = 1 << 15
"""Fewest elements for which the inverse transform of single coefficients saves more than its calls cost."""


class DCTTopK(Compressor):
    """Sends the ``k`` largest coefficients of the two-dimensional cosine transform of every chunk: DeMo's compression.

    A tensor of two or more dimensions is treated as the matrix ``(shape[0], rest)``, a vector as one row. It is split into
    chunks of equal shape ``h x w``, at most ``chunk`` in each direction. If ``chunk`` does not divide a side, the chunks are
    smaller and the last ones are padded with a few zeros (DeMo uses divisors, which for a prime side means chunks of one
    element). The orthonormal transform preserves lengths, so the contraction of :class:`BlockTopK` applies.

    The message is that of :class:`BlockTopK` with one block per chunk: float32 values, and positions of 12 bits for
    64 x 64. Values are coefficients divided by a power of two, so none overflows float32; ``Compose(DCTTopK(0.01), Int8())``
    sends them in fewer bytes. Biased: use it inside an error memory, which DeMo decays (its momentum).

    Source: Peng, Quesnelle, Kingma, "DeMo: Decoupled Momentum Optimization", arXiv 2411.19870; the default there is 32 of
    64 x 64.

    Args:
        ratio: fraction of the coefficients to send, in (0, 1]; ``k`` is ``ratio h w`` rounded half up, at least ``least``.
        chunk: longest side of a chunk, 1 to 256.
        least: smallest ``k``, at least 1, for the small chunks of vectors and narrow matrices.

    Raises:
        ValueError: ``ratio`` outside (0, 1], ``chunk`` outside 1 to 256 or ``least`` below 1; in decoding, a position outside its
            chunk.
    """

    layerwise = True

    def __init__(self, ratio: float, chunk: int = 64, least: int = 1) -> None:
        self.ratio = check_float("DCTTopK", "ratio", ratio, 0.0, 1.0, open_low=True)
        self.chunk = check_int("DCTTopK", "chunk", chunk, 1)
        if chunk > 256:
            raise RefusalError(f"DCTTopK(chunk={chunk!r}): must be at most 256, so that positions take 16 bits")
        self.least = check_int("DCTTopK", "least", least, 1)

    def stacked(self) -> Compressor:
        """See :meth:`Compressor.stacked`."""
        return _Stacked(self.ratio, self.chunk, self.least)

    def grid(self, shape: Shape) -> tuple[int, int, int, int]:
        """``(rows, columns, h, w)``: number of chunks of a matrix in each direction, and their shape."""
        _, a, b = self._matrices(shape)
        rows, columns = -(-a // self.chunk), -(-b // self.chunk)
        return rows, columns, -(-a // max(1, rows)), -(-b // max(1, columns))

    def payload_bytes(self, shape: Shape) -> int:
        """Message length of :class:`BlockTopK` with one block of ``h w`` per chunk."""
        selection, count = self._selection(shape)
        return selection.payload_bytes((count,))

    def values_at(self, shape: Shape) -> tuple[int, int]:
        """Location of the values."""
        selection, count = self._selection(shape)
        return selection.values_at((count,))

    def contraction(self, shape: Shape) -> float:
        """``k / (h w)``, attained by a chunk with equal coefficients."""
        selection, count = self._selection(shape)
        return selection.contraction((count,))

    def encode(self, x: Tensor, seed: int = 0) -> Tensor:
        """See :meth:`Compressor.encode`; the values are rounded to float32 first."""
        if not x.numel():
            return torch.empty(0, dtype=torch.uint8, device=x.device)
        selection, count = self._selection(x.shape)
        return selection.pack_blocks(self._transformed(x), count)

    def _transformed(self, x: Tensor) -> Iterator[Tensor]:
        """The coefficients of a few chunks at a time, one chunk in each row."""
        _, columns, h, w = self.grid(x.shape)
        matrices = x.detach().to(torch.float32).reshape(self._matrices(x.shape)).contiguous()
        left, right = _cosines(h, matrices.dtype, x.device)[0], _cosines(w, matrices.dtype, x.device)[0].T
        for these, strip in self._tiles(x.shape, x.device):
            part = matrices[these, strip.start * h : strip.stop * h]
            gap = (columns * w - part.shape[2], (strip.stop - strip.start) * h - part.shape[1])
            part = pad(part, (0, gap[0], 0, gap[1])) if any(gap) else part
            part = matmul(left, matmul(part.reshape(-1, w), right).view(-1, h, columns * w))
            yield part.view(-1, h, columns, w).transpose(1, 2).reshape(-1, h * w).float().contiguous()

    def decode_add(self, payload: Tensor, out: Tensor, weight: float = 1.0, seed: int = 0) -> None:
        """See :meth:`Compressor.decode_add`.

        Raises:
            ValueError: the length of the message does not fit the shape of ``out``, or the message is damaged.
        """
        dtype = torch.promote_types(out.dtype, torch.float32)
        if self._few(out, 1):
            index, values = self._entries(payload, out.shape)
            self._add_entries(index, values.to(dtype) * weight, out)
        else:
            self.add_coefficients(self.coefficients(payload, out.shape, dtype, weight=weight), out)

    def add_combined(
        self, rule: Rule, messages: Sequence[tuple[float, Tensor]], out: Tensor, scale: float, seed: int
    ) -> None:
        """See :meth:`Compressor.add_combined`. Of large tensors the rule gets only coefficients that some rank has sent."""
        if not self._few(out, len(messages)):
            super().add_combined(rule, messages, out, scale, seed)
            return
        entries = [self._entries(payload, out.shape) for _, payload in messages]
        index = torch.cat([positions for positions, _ in entries], 1)
        chunks, kept = entries[0][0].shape
        _, _, h, w = self.grid(out.shape)
        columns = torch.arange(index.shape[1], dtype=torch.int16, device=out.device).expand_as(index)
        column_of = columns.new_empty(chunks, h * w)
        for k, (positions, _) in enumerate(entries):  # a coefficient that several send gets the column of the last
            column_of.scatter_(1, positions, columns[:, k * kept : (k + 1) * kept])
        like = out.new_zeros(index.shape, dtype=torch.promote_types(out.dtype, torch.float32))

        def vector(positions: Tensor, values: Tensor) -> Tensor:
            return like.scatter(1, column_of.gather(1, positions).long(), values.to(like.dtype)).view(-1)

        vectors = [partial(vector, *entry) for entry in entries]
        result = combined(rule, [weight for weight, _ in messages], vectors, scale, like.view(-1))
        self._add_entries(index, result.view_as(index), out)

    def _few(self, out: Tensor, messages: int) -> bool:
        """Whether to add the coefficients one by one: each costs ``h w`` products, the whole transform ``h w (h + w)``."""
        _, _, h, w = self.grid(out.shape)
        large = out.numel() >= _LARGE and out.is_contiguous()
        return large and 2 * messages * self._selection(out.shape)[0].kept_of(h * w) <= h + w

    def _entries(self, payload: Tensor, shape: Shape) -> tuple[Tensor, Tensor]:
        """Positions and values of the coefficients in a message, one row for each chunk."""
        check_length(self, payload, shape)
        selection, count = self._selection(shape)
        return selection.entries(payload, count // selection.block)

    def _add_entries(self, index: Tensor, values: Tensor, out: Tensor) -> None:
        """Add the inverse transform of few coefficients of each chunk: a sum of products of a column and a row of cosines."""
        rows, columns, h, w = self.grid(out.shape)
        left, right = _cosines(h, values.dtype, out.device)[1], _cosines(w, values.dtype, out.device)[1]
        dense, count = out.detach().view(self._matrices(out.shape)), index.shape[1]
        down = index.div(w, rounding_mode="trunc")
        down, across, values = (t.view(-1, rows, columns * count) for t in (down, index - down * w, values))
        for these, strip in self._tiles(out.shape, out.device):
            weighted = left.index_select(0, down[these, strip].reshape(-1)).mul_(values[these, strip].reshape(-1, 1))
            chosen = right.index_select(0, across[these, strip].reshape(-1))
            part = matmul(weighted.view(-1, count, h).transpose(1, 2), chosen.view(-1, count, w))
            lines = dense[these, strip.start * h : strip.stop * h]
            part = part.view(len(lines), -1, columns, h, w).transpose(2, 3)
            if part.numel() == lines.numel():
                lines.view(part.shape).add_(part)
            else:
                lines.add_(part.reshape(len(lines), -1, columns * w)[:, : lines.shape[1], : lines.shape[2]])

    def coefficients(
        self, payload: Tensor, shape: Shape, dtype: torch.dtype, seed: int = 0, weight: float = 1.0
    ) -> Tensor:
        """Coefficients of all chunks, divided by a power of two."""
        check_length(self, payload, shape)
        selection, count = self._selection(shape)
        z = torch.zeros(count, dtype=dtype, device=payload.device)
        selection.decode_add(payload, z, weight)
        return z

    def add_coefficients(self, coefficients: Tensor, out: Tensor) -> None:
        """Add the inverse transform."""
        if not out.numel():
            return
        rows, columns, h, w = self.grid(out.shape)
        z, matrices = coefficients, self._matrices(out.shape)
        left, right = _cosines(h, z.dtype, z.device)[1].T, _cosines(w, z.dtype, z.device)[1]
        z = z.view(-1, rows, columns, h, w)
        target = out.detach()
        dense = target.view(matrices) if target.is_contiguous() else z.new_zeros(matrices)
        for these, strip in self._tiles(out.shape, out.device):
            part = matmul(left, z[these, strip].transpose(2, 3).reshape(-1, h, columns * w))
            lines = dense[these, strip.start * h : strip.stop * h]
            part = matmul(part.view(-1, w), right).view(len(lines), -1, columns * w)
            lines.add_(part[:, : lines.shape[1], : lines.shape[2]])
        if not target.is_contiguous():
            target.add_(dense.view(out.shape))

    def _tiles(self, shape: Shape, device: torch.device) -> Iterator[tuple[slice, slice]]:
        """Which matrices, and which rows of their chunks, to transform at a time; on a CPU few enough to stay in cache."""
        rows, columns, h, w = self.grid(shape)
        count = self._matrices(shape)[0]
        room = max(1, (TILE if device.type == "cpu" else DEVICE_TILE) // (columns * h * w))
        many, step = max(1, room // rows), min(rows, room)
        for first in range(0, count, many):
            for row in range(0, rows, step):
                yield slice(first, first + many), slice(row, min(row + step, rows))

    def _selection(self, shape: Shape) -> tuple[BlockTopK, int]:
        rows, columns, h, w = self.grid(shape)
        return BlockTopK(self.ratio, max(1, h * w), self.least), self._matrices(shape)[0] * rows * columns * h * w

    def _matrices(self, shape: Shape) -> tuple[int, int, int]:
        """How many matrices a tensor is treated as, and their shape."""
        return (1, int(shape[0]), numel(shape[1:])) if len(shape) > 1 else (1, 1, numel(shape))


class _Stacked(DCTTopK):
    """:class:`DCTTopK` for several tensors of equal shape, stacked along the first dimension."""

    def _matrices(self, shape: Shape) -> tuple[int, int, int]:
        return int(shape[0]), *super()._matrices(shape[1:])[1:]


def _unit(n: int) -> float:
    """Power of two that prevents overflow of float32 in the coefficients of ``n`` finite numbers and in all sums."""
    return 2.0 ** -(math.ceil(math.log2(math.sqrt(n))) + 1)


@lru_cache(maxsize=64)
def _cosines(n: int, dtype: torch.dtype, device: torch.device) -> tuple[Tensor, Tensor]:
    """The orthonormal matrix of the cosine transform (DCT-II), times ``_unit(n)`` and divided by it.

    Row ``i`` holds ``cos(pi i (2 j + 1) / (2 n))``, scaled. A step transforms each parameter several times, so matrices are kept.
    """
    i = torch.arange(n, dtype=torch.float64, device=device)
    matrix = torch.cos(math.pi / (2 * n) * i[:, None] * (2 * i + 1)) * math.sqrt(2 / n)
    matrix[0] /= math.sqrt(2)
    matrix = matrix.to(dtype)
    return matrix * _unit(n), matrix / _unit(n)

"""Blockwise integer quantization: few bits per element and one scale per block."""

from __future__ import annotations

import math

import torch
from torch import Tensor

from lightning_dopt._utils.checks import check_flag, check_int
from lightning_dopt._utils.random import key
from lightning_dopt.compress import _fused as fused
from lightning_dopt.compress import _native as native
from lightning_dopt.compress._wire import (
    FlatCompressor,
    add_scaled,
    block_count,
    check_length,
    pack_nibbles,
    peaks,
    row_tiles,
    section,
    span,
    tile_of,
    unpack_nibbles,
)
from lightning_dopt.compress.base import Shape, numel

SMALLEST_STEP = 2.0**-126
"""Smallest step: a normal float32 number, so that blocks of zeros or subnormal numbers cause no division by zero."""


class Blockwise(FlatCompressor):
    """``C(x) = s * code`` with the step ``s = max|x| / L`` of each block and integer codes from ``-L`` to ``L``.

    The message is the float32 steps followed by the codes. The largest element of a block is exact (up to
    float32 rounding), which the following bounds use. With ``m = max|x|`` and ``n = b - 1`` other elements in a
    block,

    - rounding to nearest has an error of at most ``min(s/2, |x_i|)``, since zero is a level. So the errors sum to some
      ``E <= n s^2 / 4`` while ``||x||^2 >= m^2 + E``, and ``E / (m^2 + E)`` is largest at the largest ``E``:
      ``||C(x) - x||^2 <= n / (4 L^2 + n) ||x||^2``.
    - stochastic rounding of ``x_i = (j + f) s`` has variance ``f (1 - f) s^2``. The ratio of the summed variances to
      ``||x||^2 >= L^2 s^2 + sum f^2 s^2`` is at most ``omega`` iff ``sum (f - (1 + omega) f^2) <= omega L^2``; each
      term is at most ``1 / (4 (1 + omega))``, which gives ``omega (1 + omega) = n / (4 L^2)``.

    Both are attained, and both hold for the whole vector because they hold for each block.
    """

    every_element = True

    _levels: int

    def __init__(self, block: int, stochastic: bool = False) -> None:
        name = type(self).__name__
        self.block = check_int(name, "block", block, 1)
        self.stochastic = check_flag(name, "stochastic", stochastic)

    @property
    def private(self) -> bool:  # type: ignore[override]
        """Stochastic rounding errors must be independent between ranks, otherwise they do not average out."""
        return self.stochastic

    def floats_at(self, shape: Shape) -> tuple[int, int]:
        """Location of the steps, one per block."""
        return 0, block_count(shape, self.block)

    def _sections(self, payload: Tensor, flat: Tensor) -> tuple[Tensor, Tensor]:
        """Return the two parts of the message of ``flat``: the scales of its blocks, and its packed codes."""
        blocks = block_count(flat.shape, self.block)
        return section(payload, 0, blocks, torch.float32), payload[4 * blocks :]

    def _others(self, shape: Shape) -> int:
        return max(0, min(self.block, numel(shape)) - 1)

    def contraction(self, shape: Shape) -> float | None:
        """To nearest ``4 L^2 / (4 L^2 + b - 1)``; stochastic ``1 - omega`` where that is positive, else ``None``."""
        omega = self.variance(shape)
        if omega is None:
            return 4 * self._levels**2 / (4 * self._levels**2 + self._others(shape))
        return 1.0 - omega if omega < 1.0 else None

    def variance(self, shape: Shape) -> float | None:
        """Stochastic ``(sqrt(1 + (b - 1) / L^2) - 1) / 2`` with ``b = min(block, d)``; to nearest is biased."""
        if not self.stochastic:
            return None
        return (math.sqrt(1.0 + self._others(shape) / self._levels**2) - 1.0) / 2.0

    @property
    def _spills(self) -> bool:
        """Whether rounded values may exceed int8, so that they must be clamped before the conversion."""
        return self._levels == 127

    def _steps(self, x: Tensor, step: Tensor, scratch: Tensor | None) -> None:
        """Compute the steps of the rows of ``x``; ``scratch`` has the shape of ``x``, or is ``None`` for compiled loops."""
        peaks(x, step, scratch).div_(self._levels).clamp_(min=SMALLEST_STEP)

    def _quantize(self, flat: Tensor, steps: Tensor, codes: Tensor, seed: int) -> None:
        """Fill the ``steps`` (float32, one per block) and the ``codes`` (int8, one per element)."""
        scratch = torch.empty(0, dtype=torch.float32, device=flat.device)
        dither = Dither(seed, flat.device) if self.stochastic else None
        row = self._quantize_compiled(flat, steps, codes, dither)
        for first, last, width, rows in row_tiles(flat, self.block, row):
            x, step = span(flat, first, last).view(-1, width), span(steps, rows.start, rows.stop)
            values = scratch.resize_(last - first).view(-1, width)
            self._steps(x, step, values)
            torch.mul(x, step.reciprocal().unsqueeze_(1), out=values)
            if dither is not None:
                dither.add_to(values.view(-1))
                if self._spills:
                    values.clamp_(-self._levels, self._levels)
            part = span(codes, first, last).copy_(values.round_().view(-1))
            if dither is not None and not self._spills:
                part.clamp_(-self._levels, self._levels)  # int8 takes a quarter of the time of float32

    def _quantize_compiled(self, flat: Tensor, steps: Tensor, codes: Tensor, dither: Dither | None) -> int:
        """Quantize the first blocks by compiled loops; returns their number."""
        tile = tile_of(self.block)
        rows = fused.rows_of(flat, self.block) if dither is None else fused.rows_of(flat, tile) * (tile // self.block)
        if rows:
            x = flat[: rows * self.block].view(rows, self.block)
            self._steps(x, steps[:rows], None)
            factors, codes = steps[:rows].reciprocal(), codes[: x.numel()].view_as(x)
            if dither is None:
                fused.run(fused.rounded, x, factors, codes)
            else:
                noise, turns = dither.tiles(x.numel() // tile, tile, torch.float32)
                shape = (len(turns), tile // self.block, self.block)
                top = torch.tensor(float(self._levels), dtype=torch.float32)
                noise = noise.view(1, *shape[1:])
                fused.run(fused.dithered, x.view(shape), factors.view(shape[:2]), noise, turns, top, codes.view(shape))
        return rows


class Dither:
    """A stream of random numbers for stochastic rounding, uniform on the midpoints of 2^15 equal parts of (-1/2, 1/2).

    Rounded to nearest, ``y + u`` has the mean ``y`` up to ``2^-16``, and an integer does not change.
    The numbers of the first call are independent. Later calls return the same numbers, shifted modulo 1 by a new random
    amount per call, because drawing new ones takes longer than the rest of a compressor. Any three numbers of a stream are still
    independent, so means, variances and ``E||C(x) - x||^2`` are those of independent rounding. Only among four numbers, at two
    positions in two calls each, one is determined by the others. On a GPU one call returns all numbers.
    """

    def __init__(self, seed: int, device: torch.device) -> None:
        self._seed, self._calls = seed, 0
        self._base = torch.empty(0, dtype=torch.int16, device=device)
        self._turned, self._noise = torch.empty_like(self._base), torch.empty(0, dtype=torch.float32, device=device)
        self._whole = torch.empty(0, dtype=torch.int32, device=device)

    def add_to(self, values: Tensor, steps: Tensor | None = None) -> None:
        """Add the next numbers to a float32 vector, in units of 1 or of ``steps``, one per element."""
        noise = self._noise.resize_(values.numel()).copy_(self.next(values.numel()))
        if steps is None:
            values.add_(noise, alpha=2.0**-16)
        else:
            values.addcmul_(noise, steps, value=2.0**-16)

    def carry(self, bits: Tensor) -> Tensor:
        """Round float32 numbers, given as int32, to a power of two: add noise to the mantissas, so that a carry rounds up."""
        noise = self._whole.resize_(bits.numel()).copy_(self.next(bits.numel()))
        return bits.add_(noise.add_(2**15), alpha=2**7)

    def next(self, count: int) -> Tensor:
        """Return the next numbers times 2^16: odd int16, valid until the next call."""
        self._calls += 1
        if count > self._base.numel():
            self._base = self._draw(count)
            return self._base
        turn = (key(self._seed, self._calls) & 0xFFFE) - 2**15
        return torch.add(self._base[:count], turn, out=self._turned.resize_(count))

    def tiles(self, count: int, tile: int, dtype: torch.dtype) -> tuple[Tensor, Tensor]:
        """The numbers of the next ``count`` calls for ``tile`` numbers each, for compiled loops: base numbers and a shift per call.

        As float32 in units of 1, to be added and wrapped to (-1/2, 1/2); as int32 from 0 to 2^16, to be added and truncated.
        The base numbers are one row, the shifts a vector.
        """
        base = self.next(tile)[None]
        later = [(key(self._seed, self._calls + k) & 0xFFFE) - 2**15 for k in range(1, count)]
        self._calls += count - 1
        turns = torch.tensor([0, *later], dtype=dtype, device=base.device)
        if dtype == torch.int32:
            return base.to(dtype).add_(2**15), turns
        return base.to(dtype).mul_(2.0**-16), turns.mul_(2.0**-16)

    def _draw(self, count: int) -> Tensor:
        generator = torch.Generator(self._base.device).manual_seed(key(self._seed, self._calls))
        words = torch.empty(-(-count // 4), dtype=torch.int64, device=self._base.device)
        words.random_(-(2**63), None, generator=generator)  # four numbers per draw
        return words.view(torch.int16)[:count].bitwise_or_(1)


class _Integers(Blockwise):
    """A message of float32 steps, and then codes of 8 or 4 bits."""

    _bits: int

    def pack(self, flat: Tensor, seed: int) -> Tensor:
        """Steps, then codes."""
        payload = flat.new_empty(self.payload_bytes(flat.shape), dtype=torch.uint8)
        if not self.stochastic and native.available(flat):
            native.run_on_message("pack_integers", flat, payload, self.block, self._levels, self._bits)
            return payload
        steps, packed = self._sections(payload, flat)
        if self._bits == 8:
            self._quantize(flat, steps, packed.view(torch.int8), seed)
        else:
            codes = torch.empty_like(flat, dtype=torch.int8)
            self._quantize(flat, steps, codes, seed)
            pack_nibbles(codes, packed)
        return payload

    def unpack_add(self, payload: Tensor, flat: Tensor, weight: float, seed: int) -> None:
        """Add step times code."""
        if native.available(flat) and payload.is_cpu and payload.is_contiguous():
            check_length(self, payload, flat.shape)
            native.run_on_message("add_integers", flat, payload, self.block, weight, self._bits)
            return
        steps, codes = self._unpacked(payload, flat)
        add_scaled(flat, codes, steps, self.block, weight)

    def decode_into(self, payload: Tensor, out: Tensor, weight: float = 1.0, seed: int = 0) -> None:
        """On an accelerator, write step times code in one pass over its memory instead of three."""
        is_plain = out.dtype == torch.float32 and out.is_contiguous() and out.numel() > 0
        # A subclass may decode in its own way.
        if out.is_cpu or not is_plain or type(self) not in (Int8, Int4):
            super().decode_into(payload, out, weight, seed)
            return
        check_length(self, payload, out.shape)
        flat = out.detach().view(-1)
        steps, codes = self._unpacked(payload, flat)
        factors = (steps * weight)[:, None]
        for first, last, width, rows in row_tiles(flat, self.block):
            values = span(flat, first, last).view(-1, width)
            torch.mul(span(codes, first, last).view_as(values), factors[rows], out=values)

    def _unpacked(self, payload: Tensor, flat: Tensor) -> tuple[Tensor, Tensor]:
        steps, packed = self._sections(payload, flat)
        return steps, packed.view(torch.int8) if self._bits == 8 else unpack_nibbles(packed, flat.numel())


class Int8(_Integers):
    """One byte per element with a float32 scale per ``block`` elements: ``d + 4 ceil(d / block)`` bytes.

    Codes from -127 to 127. With the default block the error of an element is below 0.4 % of the largest one of its block.

    Args:
        block: elements that share one scale, in row-major order; at least 1.
        stochastic: round stochastically (unbiased) instead of to nearest.

    Raises:
        ValueError: ``block`` below 1 or ``stochastic`` not a bool.
    """

    _levels = 127
    _bits = 8

    def __init__(self, block: int = 256, stochastic: bool = False) -> None:
        super().__init__(block, stochastic)

    def payload_bytes(self, shape: Shape) -> int:
        """``4 ceil(d / block) + d``."""
        return 4 * block_count(shape, self.block) + numel(shape)


class Int4(_Integers):
    """Half a byte per element with a float32 scale per ``block`` elements: ``ceil(d / 2) + 4 ceil(d / block)`` bytes.

    Codes from -7 to 7, two per byte: the first half of the vector in the low nibbles, the second in the high ones.

    Args:
        block: elements that share one scale, in row-major order; at least 1. The default costs 1/32 byte per element.
        stochastic: round stochastically (unbiased) instead of to nearest.

    Raises:
        ValueError: ``block`` below 1 or ``stochastic`` not a bool.
    """

    _levels = 7
    _bits = 4

    def __init__(self, block: int = 128, stochastic: bool = False) -> None:
        super().__init__(block, stochastic)

    def payload_bytes(self, shape: Shape) -> int:
        """``4 ceil(d / block) + ceil(d / 2)``."""
        return 4 * block_count(shape, self.block) + (numel(shape) + 1) // 2

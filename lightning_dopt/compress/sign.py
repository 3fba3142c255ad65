"""Send the sign of each element, one bit, and a scale per block; or a few such bits."""

from __future__ import annotations

import math
from typing import Literal

import torch
from torch import Tensor

from lightning_dopt._utils.checks import check_choice, check_flag, check_int
from lightning_dopt.compress import _native as native
from lightning_dopt.compress._wire import (
    FlatCompressor,
    add_scaled,
    block_count,
    pack_signs,
    row_tiles,
    section,
    unpack_signs,
)
from lightning_dopt.compress.base import Shape, numel
from lightning_dopt.errors import RefusalError


class Sign(FlatCompressor):
    """``C(x) = mean|x| * sign(x)`` per block, with ``sign(0) = +1``: ``ceil(d / 8) + 4 ceil(d / block)`` bytes.

    The message is the float32 scales followed by the packed signs. In a block of ``b`` elements the error is
    ``||x||^2 - (sum|x|)^2 / b``; on Gaussian vectors 36 % of the energy remains unsent. The last block averages over
    the elements it has. Biased: use it inside an error memory.

    With ``bits=2``, what the first bit leaves out is sent in the same way. So each block has four values, ``a + b``, ``a - b`` and
    their negatives, which follow the mean magnitudes and not the largest one. On Gaussian vectors 13 % of the energy remains
    unsent. Each further bit adds its own signs and scales.

    Args:
        block: elements that share one scale, in row-major order; at least 1.
        bits: bits per element, 1 to 8.
        scale: ``"mean"`` magnitude, which has the smallest error, or ``"rms"``, the root mean square, which keeps the norm
            (1-bit Adam). On Gaussian vectors that is 1.25 times as large; on sparse ones the error exceeds the vector.
        layerwise: whether each tensor begins a new block.

    Raises:
        ValueError: ``block`` below 1, ``bits`` outside 1 to 8, or an unknown scale.
    """

    every_element = True

    def __init__(
        self, block: int = 4096, bits: int = 1, *, scale: Literal["mean", "rms"] = "mean", layerwise: bool = False
    ) -> None:
        self.scale = check_choice("Sign", "scale", scale, ("mean", "rms"))
        self.layerwise = check_flag("Sign", "layerwise", layerwise)
        self.block = check_int("Sign", "block", block, 1)
        self.bits = check_int("Sign", "bits", bits, 1)
        if bits > 8:
            raise RefusalError(f"Sign(bits={bits!r}): must be at most 8")

    def payload_bytes(self, shape: Shape) -> int:
        """``4 ceil(d / block) + ceil(d / 8)`` for each bit."""
        return self.bits * (4 * block_count(shape, self.block) + (numel(shape) + 7) // 8)

    def floats_at(self, shape: Shape) -> tuple[int, int]:
        """Location of the scales of the first bit, one per block; if they are finite, so are the others."""
        return 0, block_count(shape, self.block)

    def contraction(self, shape: Shape) -> float | None:
        """``1 / min(block, d)``, attained by a vector with one nonzero element per block (``sum|x| >= ||x||``).

        Each further bit leaves at most the same part of the rest. The root mean square has no such constant.
        """
        if self.scale == "rms":
            return None
        rest = 1.0 - 1.0 / max(1, min(self.block, numel(shape)))
        return 1.0 - rest**self.bits

    def pack(self, flat: Tensor, seed: int) -> Tensor:
        """Scales, then signs; for each bit of what the bits before it leave out."""
        rest = flat if self.bits == 1 else flat.clone()
        payloads = [self._pack_signs(rest)]
        for _ in range(1, self.bits):
            self._add_signs(payloads[-1], rest, -1.0)
            payloads.append(self._pack_signs(rest))
        return payloads[0] if self.bits == 1 else torch.cat(payloads)

    def _pack_signs(self, flat: Tensor) -> Tensor:
        blocks = block_count(flat.shape, self.block)
        nbytes = self.payload_bytes(flat.shape) // self.bits
        payload = torch.empty(nbytes, dtype=torch.uint8, device=flat.device)
        scales = section(payload, 0, blocks, torch.float32)
        scratch = torch.empty(0, dtype=torch.float32, device=flat.device)
        if self.scale == "rms":
            self._root_mean_squares(flat, scales)
        else:
            self._means(flat, scales, scratch, not flat.is_cpu)
            if flat.is_cpu and not math.isfinite(scales.max()):
                self._means(flat, scales, scratch, True)  # large values overflow when they are summed first
        pack_signs(flat, payload[4 * blocks :])
        return payload

    def _root_mean_squares(self, flat: Tensor, scales: Tensor) -> None:
        for first, last, width, rows in row_tiles(flat, self.block):
            blocks = flat[first:last].view(-1, width)
            peaks = blocks.abs().amax(dim=1).clamp_(min=torch.finfo(flat.dtype).tiny)  # squares would overflow
            norms = torch.linalg.vector_norm(blocks / peaks[:, None], dim=1)
            scales[rows] = norms.div_(math.sqrt(width)).mul_(peaks)

    def _means(self, flat: Tensor, scales: Tensor, scratch: Tensor, divide_first: bool) -> None:
        for first, last, width, rows in row_tiles(flat, self.block):
            magnitudes = torch.abs(flat[first:last], out=scratch.resize_(last - first)).view(-1, width)
            mean = scales[rows]
            if divide_first:
                torch.sum(magnitudes.div_(width), dim=1, out=mean)
            else:
                torch.sum(magnitudes, dim=1, out=mean).div_(width)

    def unpack_add(self, payload: Tensor, flat: Tensor, weight: float, seed: int) -> None:
        """Add scale times sign, for each bit."""
        if self.bits == 1:
            self._add_signs(payload, flat, weight)
            return
        # Summed first, so that the result is the decoded value times the weight to the last bit.
        value = torch.zeros_like(flat)
        for part in payload.chunk(self.bits):
            self._add_signs(part, value, 1.0)
        flat.add_(value, alpha=weight)

    def _add_signs(self, payload: Tensor, flat: Tensor, weight: float) -> None:
        blocks = block_count(flat.shape, self.block)
        scales, packed = section(payload, 0, blocks, torch.float32), payload[4 * blocks :]
        rows, start = 0, 0
        if self.block % 8 == 0 and native.available(flat):
            rows, rest = divmod(flat.numel(), self.block)
            start = rows * self.block
            native.run("add_signs", flat[:start].view(rows, self.block), packed, scales * weight)
            if rest % 8 == 0:
                native.run("add_signs", flat[None, start:], packed[start // 8 :], scales[-1:] * weight)
                return
        signs = unpack_signs(packed[start // 8 :], flat.numel() - start)
        add_scaled(flat[start:], signs, scales[rows:], self.block, weight)

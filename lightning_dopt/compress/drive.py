"""DRIVE: send the signs of a randomly rotated vector, one bit per element."""

from __future__ import annotations

from functools import lru_cache

import torch
from torch import Tensor
from torch.nn.functional import pad

from lightning_dopt._utils.checks import check_int
from lightning_dopt._utils.products import matmul
from lightning_dopt.compress import _native as native
from lightning_dopt.compress._wire import (
    FlatCompressor,
    as_bytes,
    block_count,
    pack_signs,
    peaks,
    section,
    signs_of,
    tiles,
)
from lightning_dopt.compress.base import Shape, numel
from lightning_dopt.errors import RefusalError

_FLOAT = torch.finfo(torch.float32)


class DRIVE(FlatCompressor):
    """``C(x) = S R^T sign(R x)`` per block, with a random rotation ``R`` and ``S = ||x||^2 / ||R x||_1``.

    The error is orthogonal to ``x``, and has about ``pi / 2 - 1``, 57 %, of its energy. So receivers get all of ``x`` at once, with
    noise. :class:`Sign` sends at most 64 % of a Gaussian ``x``, and less of its large elements; error feedback sends the rest
    later, and that delay disturbs optimizers with momentum.

    The noise is spread evenly over a block. It suits elements of similar size, such as the steps of Adam.

    ``R`` flips random signs, then takes the Hadamard transform. With this rotation the mean of ``C(x)`` is close to ``x``, unless
    a few elements hold most of a block's energy. So no :meth:`variance` is stated.

    The message is the float32 scales, the packed signs, and the flips, which all blocks share. The last block is padded with
    zeros. The inverse transform sums integers, so all devices decode the same bits.

    Args:
        block: elements that are rotated together and share a scale; a power of two from 8 to 65536.

    Raises:
        ValueError: another ``block``.

    Source: Vargaftik et al., "DRIVE: One-bit Distributed Mean Estimation", arXiv 2105.08339, with its unbiased scale.
    """

    private = True
    every_element = True

    def __init__(self, block: int = 1024) -> None:
        self.block = check_int("DRIVE", "block", block, 8)
        if block > 65536 or block.bit_count() != 1:
            raise RefusalError(f"DRIVE(block={block!r}): must be a power of two from 8 to 65536")

    def _blocks(self, shape: Shape) -> tuple[int, int]:
        """Number and width of the blocks; a short vector has a narrower one."""
        width = min(self.block, max(8, 1 << (numel(shape) - 1).bit_length()))
        return block_count(shape, width), width

    def payload_bytes(self, shape: Shape) -> int:
        """``(4 + block / 8) ceil(d / block) + block / 8``."""
        count, width = self._blocks(shape)
        return count * (4 + width // 8) + width // 8 if count else 0

    def floats_at(self, shape: Shape) -> tuple[int, int]:
        """Location of the scales."""
        return 0, self._blocks(shape)[0]

    def pack(self, flat: Tensor, seed: int) -> Tensor:
        """Scales, signs, flips."""
        count, width = self._blocks(flat.shape)
        generator = torch.Generator(flat.device).manual_seed(seed)
        flips = torch.randint(256, (width // 8,), generator=generator, dtype=torch.uint8, device=flat.device)
        scales, signs = [], []
        first_tile, second_tile, flipped = flat.new_empty(0), flat.new_empty(0), signs_of(flips)
        for first, last, _ in tiles(count * width, width, flat.device):
            part = flat[first:last] if last <= flat.numel() else pad(flat[first:], (0, last - flat.numel()))
            part = part.view(-1, width)
            x, scratch = first_tile.resize_(part.shape), second_tile.resize_(part.shape)
            peak = peaks(part, x.new_empty(len(x)), None if native.available(part) else scratch)
            peak = peak.clamp_(min=_FLOAT.tiny)[:, None]  # squares stay within float32
            energy = torch.mul(torch.div(part, peak, out=x), x, out=scratch).sum(1)
            rotated = _hadamard(x.mul_(flipped), scratch)
            signs.append(pack_signs(rotated.view(-1)))
            scale = energy.div_(rotated.abs_().sum(1).clamp_(min=_FLOAT.tiny))
            scales.append(as_bytes(scale.mul_(peak.view(-1)).clamp_(max=_FLOAT.max / width)))
        return torch.cat([*scales, *signs, flips])

    def unpack_add(self, payload: Tensor, flat: Tensor, weight: float, seed: int) -> None:
        """Rotate the signs back, and add them with their scales."""
        count, width = self._blocks(flat.shape)
        scales = section(payload, 0, count, torch.float32).view(-1, 1) * weight
        packed, flips = payload[4 * count :], signs_of(payload[-width // 8 :])
        start = len(flat) // width * width if native.available(flat) else 0
        if start:
            rows = flat[:start].view(-1, width)
            native.run("add_rotated", rows, packed.contiguous(), scales, flips, _rotated_bytes(), flat.new_empty(width))
        for first, last, _ in tiles(count * width, width, flat.device, start):
            x = _hadamard(signs_of(packed[first // 8 : last // 8]).view(-1, width))
            x.mul_(flips).mul_(scales[first // width : last // width])
            flat[first:last].add_(x.view(-1)[: flat.numel() - first])


def _hadamard(x: Tensor, scratch: Tensor | None = None) -> Tensor:
    """Multiply rows in place by the Hadamard matrix of +1 and -1, the Kronecker product of two small ones."""
    rows, width = x.shape
    a = 1 << (width.bit_length() // 2)
    b = width // a
    half = (torch.empty_like(x) if scratch is None else scratch).view(rows, a, b)
    matmul(x.view(-1, b), sylvester(b, x.device), out=half.view(-1, b))
    matmul(sylvester(a, x.device).expand(rows, a, a), half, out=x.view(rows, a, b))
    return x


@lru_cache(maxsize=1)
def _rotated_bytes() -> Tensor:
    """The Hadamard transform of the eight signs of each byte."""
    return _hadamard(signs_of(torch.arange(256, dtype=torch.uint8, device="cpu")).view(256, 8))


@lru_cache(maxsize=32)
def sylvester(n: int, device: torch.device) -> Tensor:
    """The Hadamard matrix of a power of two."""
    if n == 1:
        return torch.ones(1, 1, dtype=torch.float32, device=device)
    half = sylvester(n // 2, device)
    return torch.vstack([torch.hstack([half, half]), torch.hstack([half, -half])])

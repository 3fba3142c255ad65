"""Encode messages as bytes: typed sections, bit and nibble packing, tiles that fit in cache."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterator
from functools import lru_cache

import torch
from torch import Tensor

from lightning_dopt.compress import _fused as fused
from lightning_dopt.compress import _native as native
from lightning_dopt.compress.base import Compressor, Shape, numel
from lightning_dopt.errors import RefusalError

TILE = 1 << 18
"""Elements processed at a time on a CPU: scratch of this size stays in cache; temporaries of whole tensors cause page faults."""
DEVICE_TILE = 1 << 22
"""The same on an accelerator: enough to fill it, and scratch does not grow with the model."""


class FlatCompressor(Compressor):
    """A compressor of flat vectors: elements in row-major order, independent of the shape.

    A subclass implements :meth:`pack` and :meth:`unpack_add` for a contiguous vector of at least one element. This class
    handles empty, strided, half-precision, float64 and gradient-tracking tensors. Values are sent with at most float32
    precision.
    """

    @abstractmethod
    def pack(self, flat: Tensor, seed: int) -> Tensor:
        """Encode a contiguous float32 vector of at least one element."""

    @abstractmethod
    def unpack_add(self, payload: Tensor, flat: Tensor, weight: float, seed: int) -> None:
        """Add ``weight`` times the decoded message to the contiguous vector ``flat`` in place."""

    def encode(self, x: Tensor, seed: int = 0) -> Tensor:
        """See :meth:`Compressor.encode`; the values are rounded to float32 first."""
        if x.numel() == 0:
            return torch.empty(0, dtype=torch.uint8, device=x.device)
        flat = _vector(x).contiguous()  # every second element of a storage is a vector, too
        return self.pack(flat if flat.dtype == torch.float32 else flat.float(), seed)

    def decode_add(self, payload: Tensor, out: Tensor, weight: float = 1.0, seed: int = 0) -> None:
        """See :meth:`Compressor.decode_add`; ``out`` may be strided and of any floating point type.

        Raises:
            ValueError: the length of the message does not fit the shape of ``out``.
        """
        check_length(self, payload, out.shape)
        if out.numel() == 0:
            return
        if out.is_contiguous():
            self.unpack_add(payload, _vector(out), weight, seed)
        else:
            flat = torch.zeros(out.numel(), dtype=out.dtype, device=out.device)
            self.unpack_add(payload, flat, weight, seed)
            out.detach().add_(flat.view(out.shape))


def _vector(x: Tensor) -> Tensor:
    """The elements as a vector without autograd; a view if they are contiguous."""
    if x.requires_grad:
        x = x.detach()
    return x if x.dim() == 1 else x.reshape(-1)


def span(vector: Tensor, first: int, last: int) -> Tensor:
    """``vector[first:last]``, or the vector itself if that is all of it: for small messages views cost more than arithmetic."""
    return vector if first == 0 and last == vector.numel() else vector[first:last]


def check_length(compressor: Compressor, payload: Tensor, shape: Shape) -> None:
    """Raise ``ValueError`` if the length of the message does not fit the shape."""
    expected = compressor.payload_bytes(shape)
    if payload.numel() != expected:
        raise RefusalError(
            f"{compressor!r}: a message of {payload.numel()} bytes, but shape {tuple(shape)} needs {expected}"
        )


def as_bytes(values: Tensor) -> Tensor:
    """The memory of a tensor as a ``uint8`` vector (a view if it is contiguous)."""
    flat = values.contiguous().view(-1)
    if flat.stride(0) != 1:  # at most one element, which counts as contiguous with any stride
        flat = flat.as_strided(flat.shape, (1,))
    return flat.view(torch.uint8)


def section(payload: Tensor, start: int, count: int, dtype: torch.dtype) -> Tensor:
    """``count`` values of ``dtype`` from byte ``start``: a view if the address is aligned, else a copy."""
    part = span(payload, start, start + count * dtype.itemsize)
    aligned = part.is_contiguous() and part.storage_offset() % dtype.itemsize == 0
    return (part if aligned else part.clone(memory_format=torch.contiguous_format)).view(dtype)


def block_count(shape: Shape, block: int) -> int:
    """Number of blocks of ``block`` elements, the last one possibly shorter."""
    return -(-numel(shape) // block)


def tiles(d: int, block: int, device: torch.device, start: int = 0) -> Iterator[tuple[int, int, int]]:
    """Split ``d`` elements into pieces ``(first, last, width)`` of whole blocks of ``width``, then the shorter last block.

    With ``start``, a multiple of ``width``, begin there.
    """
    width = min(block, d)
    if not width:
        return
    whole = d - d % width
    step = tile_of(width) if device.type == "cpu" else max(1, DEVICE_TILE // width) * width
    for first in range(start, whole, step):
        yield first, min(first + step, whole), width
    if whole < d:
        yield whole, d, d - whole


def row_tiles(flat: Tensor, block: int, skip: int = 0) -> Iterator[tuple[int, int, int, slice]]:
    """Yield the :func:`tiles` of a vector after its first ``skip`` blocks, each with its rows: the numbers of its blocks."""
    for first, last, width in tiles(flat.numel(), block, flat.device, skip * block):
        yield first, last, width, slice(first // block, -(-last // block))


def in_tiles(*tensors: Tensor) -> Iterator[tuple[Tensor, ...]]:
    """Iterate over the same stretches of vectors, for elementwise work in several passes; other tensors come whole."""
    first = tensors[0]
    size = TILE // 4 if first.is_cpu else DEVICE_TILE  # a tile of each stays in cache
    if first.dim() != 1 or len(first) <= size:
        return iter([tensors])
    return zip(*(torch.split(tensor, size) for tensor in tensors), strict=True)


def tile_of(width: int) -> int:
    """Number of elements of a tile of whole rows of ``width``."""
    return max(1, TILE // width) * width


def peaks(x: Tensor, out: Tensor, scratch: Tensor | None) -> Tensor:
    """The largest magnitude of each row of float32, NaN if the row has one; without ``scratch`` by compiled loops."""
    if scratch is None:
        fused.run(fused.peaks, x, out)
        return out
    if x.device.type not in ("cpu", "mps"):
        # One pass over a GPU's memory instead of three.
        torch.linalg.vector_norm(x, torch.inf, dim=1, out=out)
        return out
    # Floats without a sign are ordered like their bits, and integers compare faster.
    torch.amax(torch.abs(x, out=scratch).view(torch.int32), dim=1, out=out.view(torch.int32))
    return out


def add_scaled(
    flat: Tensor,
    codes: Tensor,
    scales: Tensor,
    block: int,
    weight: float,
    meaning: Callable[[Tensor], Tensor] | None = None,
    loop: Callable[[Tensor, Tensor, Tensor], None] = fused.add_codes,
) -> None:
    """``flat += weight * scale of the block * code``, in at least float32.

    The codes are numbers, or are converted to numbers by ``meaning``, one tile at a time. ``loop`` is the compiled equivalent.
    """
    dtype = torch.promote_types(flat.dtype, torch.float32)
    factors = scales.to(dtype)
    if weight != 1.0:
        factors = factors * weight
    if flat.numel() <= min(block, native.LEAST):  # one block
        flat.add_((codes if meaning is None else meaning(codes)).to(dtype) * factors)
        return
    scratch = torch.empty(0, dtype=dtype, device=flat.device)
    row = fused.rows_of(flat, block, loop if codes.dtype == torch.int8 else None)
    start = row * block
    if row:
        fused.run(loop, flat[:start].view(row, block), codes[:start].view(row, block), factors[:row])
    for first, last, width, rows in row_tiles(flat, block, row):
        part = span(codes, first, last)
        numbers = (part if meaning is None else meaning(part)).view(-1, width)
        values = scratch.resize_(last - first).view(-1, width)
        # An accelerator converts integers within the product, which saves a pass over its memory.
        if flat.is_cpu or numbers.dtype != torch.int8:
            numbers = values.copy_(numbers)
        torch.mul(numbers, factors[rows, None], out=values)
        span(flat, first, last).add_(scratch)


def pack_bits(bits: Tensor) -> Tensor:
    """Pack eight booleans per byte, the first in the lowest bit; the last byte is padded with zeros."""
    d = bits.numel()
    if d % 8:
        bits = torch.cat([bits, bits.new_zeros(8 - d % 8)])
    # One multiplication gathers the lowest bits of eight bytes in the top byte of a 64-bit word.
    return bits.view(torch.int64).mul(0x0102040810204080).bitwise_right_shift_(56).to(torch.uint8)


def pack_signs(flat: Tensor, out: Tensor | None = None) -> Tensor:
    """Pack ``flat >= 0`` as :func:`pack_bits` does."""
    d = flat.numel()
    packed = torch.empty((d + 7) // 8, dtype=torch.uint8, device=flat.device) if out is None else out
    start = d // 8 * 8 if native.available(flat) else 0
    if start:
        native.run("pack_signs", flat[:start].view(-1, 8), packed)
    scratch = flat.new_empty(0)
    for first, last, _ in tiles(d, 8, flat.device, start):
        # Written as float32 and then converted: a comparison that writes bytes takes three times as long.
        signs = torch.ge(span(flat, first, last), 0.0, out=scratch.resize_(last - first))
        packed[first // 8 : (last + 7) // 8] = pack_bits(signs.to(torch.int8))
    return packed


def unpack_signs(packed: Tensor, d: int) -> Tensor:
    """Unpack the ``d`` signs of :func:`pack_bits` as int8: +1 for a set bit, -1 for a clear one."""
    return _signs_by_byte(packed.device).index_select(0, packed.to(torch.int32)).view(torch.int8)[:d]


def signs_of(packed: Tensor) -> Tensor:
    """Unpack all signs as float32."""
    return unpack_signs(packed, 8 * packed.numel()).float()


@lru_cache(maxsize=16)
def _signs_by_byte(device: torch.device) -> Tensor:
    """The eight signs of each byte as one 64-bit word."""
    byte = torch.arange(256, dtype=torch.int32, device=device)[:, None]
    table = ((byte >> torch.arange(8, dtype=torch.int32, device=device)) & 1).mul_(2).sub_(1).to(torch.int8)
    return table.view(torch.int64).view(-1)


def pack_nibbles(codes: Tensor, out: Tensor | None = None) -> Tensor:
    """Pack two codes in [-8, 7] per byte: the first half of the vector in the low nibbles, the second half in the high ones."""
    half = (codes.numel() + 1) // 2
    packed = torch.empty(half, dtype=torch.uint8, device=codes.device) if out is None else out
    bits = codes.view(torch.uint8)
    for first, last, _ in tiles(half, 1, codes.device):
        part = torch.bitwise_and(bits[first:last], 15, out=packed[first:last])
        high = bits[half + first : half + last].bitwise_left_shift(4)
        part[: high.numel()].bitwise_or_(high)
    return packed


def unpack_nibbles(packed: Tensor, d: int) -> Tensor:
    """Unpack the ``d`` codes of :func:`pack_nibbles` as int8."""
    half, signed = packed.numel(), packed.view(torch.int8)
    codes = torch.empty(2 * half, dtype=torch.int8, device=packed.device)
    for first, last, _ in tiles(half, 1, packed.device):
        low = torch.bitwise_left_shift(signed[first:last], 4, out=codes[first:last])
        low.bitwise_right_shift_(4)  # an arithmetic shift extends the sign bit
        torch.bitwise_right_shift(signed[first:last], 4, out=codes[half + first : half + last])
    return codes[:d]

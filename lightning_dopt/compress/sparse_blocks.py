"""Send a fixed number of elements per block, or the elements above a threshold, up to a limit."""

from __future__ import annotations

import math
from collections.abc import Iterable

import torch
from torch import Tensor

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt.compress._codes import check_below, pack_positions, position_bits, position_bytes, unpack_positions
from lightning_dopt.compress._wire import FlatCompressor, as_bytes, section, tiles
from lightning_dopt.compress.base import Shape, numel
from lightning_dopt.compress.sparse import at_least, index_bytes, largest
from lightning_dopt.errors import RefusalError

_LARGE = 1 << 15
"""Fewest elements for which two short selections save more than their calls cost."""
_GROUP = 8


class BlockTopK(FlatCompressor):
    """The ``k`` elements of largest magnitude in every block: ``4 + w / 8`` bytes per sent element.

    Positions inside a block take ``w`` = 8 bits up to 256 elements, 12 up to 4096, 16 up to 65536, while :class:`TopK`
    needs 24 or 32 for a large model. On Gaussian vectors the sent energy equals that of :class:`TopK` to three digits. If
    magnitudes differ much between layers it is less, but every layer is updated. The message is the float32 values, block
    by block, followed by their positions. Ties at the border are broken arbitrarily. Biased: use it inside an error memory.

    Args:
        ratio: fraction of each block to send, in (0, 1]; ``k`` is ``ratio * block`` rounded half up, at least 1. The last,
            shorter block has its own ``k``.
        block: elements per block, in row-major order; 1 to 65536.
        least: smallest ``k``, at least 1; of shorter blocks all elements are sent.

    Raises:
        ValueError: ``ratio`` outside (0, 1], ``block`` outside 1 to 65536 or ``least`` below 1; in decoding, a position outside its
            block.
    """

    def __init__(self, ratio: float, block: int = 4096, least: int = 1) -> None:
        self.ratio = check_float("BlockTopK", "ratio", ratio, 0.0, 1.0, open_low=True)
        self.block = check_int("BlockTopK", "block", block, 1)
        if block > 65536:
            raise RefusalError(f"BlockTopK(block={block!r}): must be at most 65536, so that positions take 16 bits")
        self.least = check_int("BlockTopK", "least", least, 1)

    def kept_of(self, width: int) -> int:
        """``k`` for a block of ``width`` elements; 0 for an empty one."""
        return min(width, max(self.least, math.floor(self.ratio * width + 0.5)))

    def kept(self, shape: Shape) -> int:
        """Number of elements sent for a tensor of this shape."""
        whole, rest = divmod(numel(shape), self.block)
        return whole * self.kept_of(self.block) + self.kept_of(rest)

    def payload_bytes(self, shape: Shape) -> int:
        """``4 K + ceil(w K / 8)`` for ``K`` sent elements in total."""
        kept = self.kept(shape)
        return 4 * kept + position_bytes(kept, position_bits(self.block))

    def values_at(self, shape: Shape) -> tuple[int, int]:
        """Location of the values."""
        return 0, self.kept(shape)

    def contraction(self, shape: Shape) -> float:
        """The smallest ``k / b`` of the blocks, attained by equal magnitudes."""
        whole, rest = divmod(numel(shape), self.block)
        widths = [self.block] * bool(whole) + [rest] * bool(rest)
        return min((self.kept_of(b) / b for b in widths), default=1.0)

    def pack(self, flat: Tensor, seed: int) -> Tensor:
        """Values, then positions."""
        parts = tiles(flat.numel(), self.block, flat.device)
        return self.pack_blocks((flat[first:last].view(-1, width) for first, last, width in parts), flat.numel())

    def pack_blocks(self, blocks: Iterable[Tensor], count: int) -> Tensor:
        """:meth:`pack` for ``count`` elements that come as matrices with a block in each row, so that they never exist at once."""
        values, index = [], []
        for x in blocks:
            places = _largest_of_rows(x, self.kept_of(x.shape[1]), in_groups=count >= _LARGE)
            values.append(x.gather(1, places).view(-1))
            index.append(places.view(-1))
        return torch.cat([as_bytes(torch.cat(values)), pack_positions(torch.cat(index), position_bits(self.block))])

    def entries(self, payload: Tensor, blocks: int) -> tuple[Tensor, Tensor]:
        """Return the positions within their block and the values of a message of whole blocks, one row for each block."""
        kept = blocks * self.kept_of(self.block)
        index = unpack_positions(payload[4 * kept :], kept, position_bits(self.block))
        check_below(self, index, self.block)
        return index.view(blocks, -1), section(payload, 0, kept, torch.float32).view(blocks, -1)

    def unpack_add(self, payload: Tensor, flat: Tensor, weight: float, seed: int) -> None:
        """Add the values at their positions, which are distinct."""
        kept = self.kept(flat.shape)
        index = unpack_positions(payload[4 * kept :], kept, position_bits(self.block))
        values = section(payload, 0, kept, torch.float32).to(flat.dtype)
        whole, rest = divmod(flat.numel(), self.block)
        inner = index[: whole * self.kept_of(self.block)].view(whole, self.kept_of(self.block))
        check_below(self, inner, self.block)
        check_below(self, index[inner.numel() :], rest)
        inner.add_(torch.arange(whole, device=flat.device)[:, None], alpha=self.block)
        index[inner.numel() :].add_(whole * self.block)
        flat.index_add_(0, index, values, alpha=weight)


def _largest_of_rows(x: Tensor, k: int, in_groups: bool) -> Tensor:
    """Positions of the ``k`` largest magnitudes in each row of float32, in no particular order; NaN counts as largest.

    They lie in the ``k`` groups of elements with the largest maxima. With ``in_groups`` these groups are selected first: for 32
    of 4096 elements, that takes half of the time.
    """
    rows, width = x.shape
    if not in_groups or width % _GROUP or 4 * _GROUP * k > width:
        return x.abs().topk(k, dim=1, sorted=False).indices
    sizes = x.abs().view(torch.int32).view(rows, _GROUP, -1)  # ordered like the floats, and faster to compare
    groups = sizes.amax(1).topk(k, dim=1, sorted=False).indices
    candidates = sizes.gather(2, groups[:, None].expand(-1, _GROUP, -1)).view(rows, -1)
    best = candidates.topk(k, dim=1, sorted=False).indices
    member = best.div(k, rounding_mode="trunc")
    return groups.gather(1, best.sub_(member, alpha=k)).add_(member, alpha=width // _GROUP)


class Threshold(FlatCompressor):
    """The elements of magnitude at least ``threshold``, up to ``k`` of them: ``4 + (4 + w) k`` bytes.

    Messages always have space for ``k`` elements, since all ranks must know their length beforehand. Of more
    elements the ``k`` largest are sent. The message is an int32 count, the float32 values padded with zeros, and the
    positions in the fewest bytes ``w`` as in :class:`TopK`. So :class:`TopK` sends more with the same bytes, but here
    noise below the threshold is never sent. Not a contraction, since a small ``x`` is not sent at all: if
    ``k`` is large enough, ``||C(x) - x||^2 < d threshold^2``. An error memory around it is stable only in that sense.

    Args:
        threshold: smallest magnitude that is sent, in the units of the tensor; positive.
        capacity: space in the message, as a fraction of the elements in (0, 1]; ``k`` is ``capacity * d`` rounded half up, at
            least 1.

    Raises:
        ValueError: ``threshold`` not positive and finite, or ``capacity`` outside (0, 1]; in decoding, an invalid count or
            position.
    """

    def __init__(self, threshold: float, capacity: float) -> None:
        self.threshold = check_float("Threshold", "threshold", threshold, 0.0, open_low=True, open_high=True)
        self.capacity = check_float("Threshold", "capacity", capacity, 0.0, 1.0, open_low=True)

    def room(self, shape: Shape) -> int:
        """``k``: largest number of elements sent for a tensor of this shape."""
        d = numel(shape)
        return min(d, max(1, math.floor(self.capacity * d + 0.5)))

    def payload_bytes(self, shape: Shape) -> int:
        """``4 + (4 + w) k``, 0 for an empty tensor."""
        room = self.room(shape)
        return 4 + 4 * room + position_bytes(room, 8 * index_bytes(numel(shape))) if room else 0

    def values_at(self, shape: Shape) -> tuple[int, int]:
        """Location of the values, after the count."""
        return 4, self.room(shape)

    def pack(self, flat: Tensor, seed: int) -> Tensor:
        """Count, values, positions."""
        room = self.room(flat.shape)
        index = at_least(flat, self.threshold, rare=20 * room <= flat.numel())
        if index.numel() > room:
            index = index[largest(flat[index], room)]
        count = torch.tensor([index.numel()], dtype=torch.int32, device=flat.device)
        values, places = flat.new_zeros(room), index.new_zeros(room)
        values[: index.numel()], places[: index.numel()] = flat[index], index
        return torch.cat(
            [count.view(torch.uint8), as_bytes(values), pack_positions(places, 8 * index_bytes(flat.numel()))]
        )

    def unpack_add(self, payload: Tensor, flat: Tensor, weight: float, seed: int) -> None:
        """Add the values at their positions."""
        room, count = self.room(flat.shape), int(section(payload, 0, 1, torch.int32))
        if not 0 <= count <= room:
            raise RefusalError(f"{self!r}: damaged message: {count} elements, at most {room} are possible")
        values = section(payload, 4, room, torch.float32)[:count].to(flat.dtype)
        index = unpack_positions(payload[4 + 4 * room :], room, 8 * index_bytes(flat.numel()))[:count]
        check_below(self, index, flat.numel())
        flat.index_add_(0, index, values, alpha=weight)

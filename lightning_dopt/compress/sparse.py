"""Send few elements: the largest ones, or random ones at positions known to all ranks."""

from __future__ import annotations

import math

import torch
from torch import Tensor

from lightning_dopt._utils.checks import check_float
from lightning_dopt.compress import _native as native
from lightning_dopt.compress._codes import check_below, pack_positions, unpack_positions
from lightning_dopt.compress._wire import DEVICE_TILE, TILE, FlatCompressor, as_bytes, section, span
from lightning_dopt.compress.base import Rounds, Shape, numel

_SAMPLE = 1 << 14


class ByRatio(FlatCompressor):
    """Sends ``k`` numbers for ``d`` elements: ``ratio * d`` rounded half up, at least one (0 for an empty tensor)."""

    def __init__(self, ratio: float) -> None:
        self.ratio = check_float(type(self).__name__, "ratio", ratio, 0.0, 1.0, open_low=True)

    def kept(self, shape: Shape) -> int:
        """``k``: number of elements sent for a tensor of this shape."""
        d = numel(shape)
        return min(d, max(1, math.floor(self.ratio * d + 0.5)))


class TopK(ByRatio):
    """The ``k`` elements of largest magnitude in the whole tensor, exactly: ``(4 + w) k`` bytes.

    The message is the float32 values followed by their positions, each in the ``w`` bytes (1 to 4) that the number
    ``d - 1`` needs. Ties at the border are broken arbitrarily. Biased: use it inside an
    error memory. On Gaussian vectors 10 % of the elements have 44 % of the energy, 1 % have 8.5 %.

    Args:
        ratio: fraction of the elements to send, in (0, 1]; ``k`` is ``ratio * d`` rounded half up, at least 1.

    Raises:
        ValueError: ``ratio`` outside (0, 1]; in decoding, a position outside the tensor.
    """

    def payload_bytes(self, shape: Shape) -> int:
        """``(4 + w) k``."""
        return self.kept(shape) * (4 + index_bytes(numel(shape)))

    def contraction(self, shape: Shape) -> float:
        """``k / d``, attained by equal magnitudes."""
        return self.kept(shape) / numel(shape) if numel(shape) else 1.0

    def pack(self, flat: Tensor, seed: int) -> Tensor:
        """Values, then positions."""
        index = largest(flat, self.kept(flat.shape))
        k, width = len(index), index_bytes(flat.numel())
        payload = flat.new_empty((4 + width) * k, dtype=torch.uint8)
        values, positions = payload[: 4 * k].view(torch.float32), payload[4 * k :]
        step = _step(flat)
        for first in range(0, k, step):
            part = span(index, first, min(first + step, k))
            torch.gather(flat, 0, part, out=span(values, first, first + len(part)))
            span(positions, width * first, width * (first + len(part))).copy_(pack_positions(part, 8 * width))
        return payload

    def values_at(self, shape: Shape) -> tuple[int, int]:
        """Location of the ``k`` values."""
        return 0, self.kept(shape)

    def unpack_add(self, payload: Tensor, flat: Tensor, weight: float, seed: int) -> None:
        """Add the values at their positions, which are distinct, so the result is deterministic."""
        k, width = self.kept(flat.shape), index_bytes(flat.numel())
        values = section(payload, 0, k, torch.float32)
        step = _step(flat)
        for first in range(0, k, step):
            part = span(values, first, min(first + step, k))
            index = unpack_positions(payload[4 * k + width * first :], len(part), 8 * width)
            check_below(self, index, flat.numel())
            flat.scatter_add_(0, index, part.to(flat.dtype) * weight)  # in half the time of index_add_


def _step(flat: Tensor) -> int:
    """Number of positions to process at a time; on a CPU they stay in cache as int64."""
    return TILE // 8 if flat.is_cpu else DEVICE_TILE


class RandK(ByRatio):
    """Sends ``k`` random elements scaled by ``d / k``, without their positions: ``4 k`` bytes, unbiased, linear.

    Sender and receivers derive the positions from the shared seed: ``floor((j d + p) / k)`` for ``j = 0 .. k - 1``, a
    comb with the uniformly random phase ``p`` in ``0 .. d - 1``. Over all pairs ``(j, p)``, ``j d + p`` takes
    every value from 0 to ``k d - 1`` once, so each position is in ``k`` of the ``d`` combs: it is sent with
    probability exactly ``k / d``, and mean and variance depend only on that. Costs ``O(k)``.

    Inside an error memory the message is scaled by ``1 / (1 + omega) = k / d``, which gives the original values.

    Args:
        ratio: fraction of the elements to send, in (0, 1]; ``k`` is ``ratio * d`` rounded half up, at least 1.

    Raises:
        ValueError: ``ratio`` outside (0, 1].
    """

    linear = True

    def payload_bytes(self, shape: Shape) -> int:
        """``4 k``."""
        return 4 * self.kept(shape)

    def variance(self, shape: Shape) -> float:
        """``d / k - 1``, for every x."""
        return numel(shape) / self.kept(shape) - 1.0 if numel(shape) else 0.0

    def contraction(self, shape: Shape) -> float | None:
        """``1 - omega = 2 - d / k`` if more than half of the elements are sent, else ``None``."""
        omega = self.variance(shape)
        return 1.0 - omega if omega < 1.0 else None

    def squared_error(self, x: Tensor, seed: int = 0, scale: float = 1.0) -> Tensor:
        """``(k / d (scale d / k - 1)^2 + 1 - k / d) ||x||^2``, the mean over the seed."""
        share = self.kept(x.shape) / max(1, x.numel())
        factor = share * (scale / share - 1.0) ** 2 + 1.0 - share if x.numel() else 0.0
        return x.square().sum() * factor

    def positions(self, shape: Shape, seed: int, device: torch.device | str = "cpu") -> Tensor:
        """The ``k`` positions that are sent under this seed, ascending, int64."""
        d, k = numel(shape), self.kept(shape)
        if k == 0:
            return torch.empty(0, dtype=torch.int64, device=device)
        # 63 random bits: the remainder modulo d is uniform up to d / 2^63.
        draw = torch.randint(0, 2**63 - 1, (1,), generator=torch.Generator().manual_seed(seed))
        return comb(d, k, int(draw) % d, device)

    def pack(self, flat: Tensor, seed: int) -> Tensor:
        """The unscaled values; the receiver scales them."""
        return as_bytes(flat[self.positions(flat.shape, seed, flat.device)])

    def unpack_add(self, payload: Tensor, flat: Tensor, weight: float, seed: int) -> None:
        """Add ``d / k`` times the values at the positions of this seed."""
        values = section(payload, 0, self.kept(flat.shape), torch.float32)
        self._scatter(values, flat, weight, self.positions(flat.shape, seed, flat.device))

    def rounds(self, x: Tensor, state: dict[str, Tensor], seed: int, size: int) -> Rounds:
        """One sum of the ``k`` values, in the dtype of ``x``."""
        index = self.positions(x.shape, seed, x.device)
        values = x.detach().reshape(-1)[index]
        own, mean = (torch.zeros_like(x, memory_format=torch.contiguous_format) for _ in range(2))
        self._scatter(values, own.view(-1), 1.0, index)
        total = yield values
        self._scatter(total, mean.view(-1), 1.0 / size, index)
        return own, mean

    def _scatter(self, values: Tensor, flat: Tensor, weight: float, index: Tensor) -> None:
        if values.numel():
            flat.index_add_(0, index, values.to(flat.dtype), alpha=weight * flat.numel() / values.numel())


def comb(d: int, k: int, phase: int, device: torch.device | str = "cpu") -> Tensor:
    """``floor((j d + phase) / k)`` for ``j = 0 .. k - 1``: ``k`` different positions below ``d`` if ``phase < d``."""
    teeth = torch.arange(k, dtype=torch.int64, device=device).mul_(d).add_(phase)
    return teeth.div_(k, rounding_mode="floor")


def largest(flat: Tensor, k: int) -> Tensor:
    """Positions of the ``k`` largest magnitudes of a vector, in no particular order, int64; NaN counts as largest.

    On a CPU, selecting among millions of elements takes ten times as long as reading them. So a threshold for somewhat more than
    ``k`` elements is estimated from a sample, and the selection runs among the elements that reach it. The result is exact for
    any sample: if fewer than ``k`` elements reach the threshold, the selection runs over all.
    """
    d = flat.numel()
    if flat.device.type == "cpu" and d >= 4 * _SAMPLE:
        sample = flat[:: d // _SAMPLE | 1].abs()  # an even stride would see only some columns of a matrix
        expected = k / d * sample.numel()
        rank = math.ceil(expected + 4 * math.sqrt(expected) + 4)
        if rank <= sample.numel() // 2:
            above = sample.topk(rank, sorted=False).values
            least = float(above.min().clamp(min=torch.finfo(flat.dtype).tiny))  # all elements would reach zero
            index = at_least(flat, least, rare=20 * k <= d, room=2 * k)
            if index.numel() >= k:
                magnitudes = flat.gather(0, index).abs_()
                doubtful = math.ceil(2 * (rank - expected))
                if 20 * k > d and doubtful < rank:
                    return _without_smallest(index, magnitudes, k, float(above.kthvalue(doubtful).values))
                return index.index_select(0, magnitudes.topk(k, sorted=False).indices)
    return flat.abs().topk(k, sorted=False).indices


def _without_smallest(index: Tensor, magnitudes: Tensor, k: int, bound: float) -> Tensor:
    """Keep the ``k`` entries of ``index`` with the largest magnitudes, if most are kept; the others are expected below ``bound``.

    Only those below it are compared. The last entries fill the gaps, so that positions stay nearly ascending, for the cache.
    """
    surplus = len(index) - k
    doubtful = (magnitudes <= bound).nonzero().view(-1)
    if len(doubtful) < surplus:
        return index.index_select(0, magnitudes.topk(k, sorted=False).indices)
    dropped = doubtful[magnitudes[doubtful].topk(surplus, largest=False, sorted=False).indices]
    stays = torch.ones(surplus, dtype=torch.bool).index_fill_(0, dropped[dropped >= k] - k, False)
    index[dropped[dropped < k]] = index[k:][stays]
    return index[:k]


def at_least(flat: Tensor, threshold: float, rare: bool = False, room: int = 0) -> Tensor:
    """Positions where the magnitude is at least ``threshold``, or is NaN, in no particular order, int64.

    With ``rare`` few elements are expected: then groups of eight elements are compared before single ones. If fewer than
    ``room`` elements are found, or than an eighth with ``rare``, one pass may be enough.
    """
    room = flat.numel() // 8 if rare else room
    index = native.at_least(flat, threshold, room) if room and native.available(flat) else None
    if index is not None:
        return index
    tile = TILE if flat.device.type == "cpu" else max(1, flat.numel())
    scratch = torch.empty(min(tile, flat.numel()), dtype=torch.float32, device=flat.device)
    found = []
    for first in range(0, flat.numel(), tile):
        piece = flat[first : first + tile]
        magnitudes = torch.abs(piece, out=scratch[: piece.numel()])
        pick = _reach_rare if rare and piece.numel() % 8 == 0 else _reach
        found.append(pick(magnitudes, threshold).add_(first))
    return torch.cat(found) if found else torch.empty(0, dtype=torch.int64, device=flat.device)


def _reach(magnitudes: Tensor, threshold: float) -> Tensor:
    return (magnitudes < threshold).logical_not_().nonzero().view(-1)


def _reach_rare(magnitudes: Tensor, threshold: float) -> Tensor:
    # Taking the maximum of eight is faster than comparing and compacting every element; it is NaN if one of them is.
    rows = magnitudes.view(8, -1)
    groups = _reach(rows.amax(0), threshold)
    row, column = (rows.index_select(1, groups) < threshold).logical_not_().nonzero().unbind(1)
    return groups[column].add_(row, alpha=rows.shape[1])


def index_bytes(d: int) -> int:
    """Smallest whole number of bytes that holds every position in ``d`` elements."""
    return max(1, ((d - 1).bit_length() + 7) // 8) if d else 1

"""Random directions that every rank computes from a seed, and weights that are moved along them in place."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import lru_cache, partial

import torch
from torch import Tensor

from lightning_dopt._utils.patch import kept_values
from lightning_dopt._utils.random import key, uniform

BLOCK = 1 << 18
"""Elements that are processed at a time. A sparse direction takes or leaves out whole blocks."""
_MANY = 1 << 24
"""Elements that an accelerator processes at a time."""
_WORD = 64


def signs(seed: int, first: int, count: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Elements ``first`` to ``first + count`` of a random vector of +1 and -1; ``first`` is a multiple of 64.

    They are the bits of SplitMix64, computed with integers, and so equal on all machines and devices.
    """
    words = torch.arange(first // _WORD, -(-(first + count) // _WORD), dtype=torch.int64, device=device)
    words.mul_(_signed(0x9E3779B97F4A7C15)).add_(_signed(seed))
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB), (31, 1)):
        high = (words >> shift).bitwise_and_((1 << (_WORD - shift)) - 1)
        words.bitwise_xor_(high).mul_(_signed(factor))
    rows = _table(dtype, device).index_select(0, words.view(torch.uint8).to(torch.int32))
    return rows.view(-1)[:count]


@lru_cache(maxsize=16)
def _table(dtype: torch.dtype, device: torch.device) -> Tensor:
    """The eight signs of each byte."""
    bits = (torch.arange(256)[:, None] >> torch.arange(8)) & 1
    return (2 * bits - 1).to(device, dtype)


def _signed(word: int) -> int:
    """A 64-bit word as torch writes it."""
    return word - (1 << 64) if word >= 1 << 63 else word


class Weights:
    """Weights that move by ``eps`` along random directions and return to exactly the same values, without a copy.

    For that, ``eps`` is a power of two and :meth:`settle` rounds each weight ``x`` to the spacing of floating point numbers at
    ``|x| + eps``, which is 1e-10 for float32 and small ``x``. Then ``x + eps`` and ``x - eps`` have no rounding error. Only
    tensors with weights too large for that, from 0.25 in bfloat16, from 2 in float16 and from 16,384 in float32 with the usual
    ``eps``, are copied while they are moved.

    Args:
        tensors: The weights, which are changed in place.
        eps: Distance, rounded to a power of two.
        density: Share of the blocks of :data:`BLOCK` elements that a direction moves, in (0, 1].
        still_rows: For each tensor a row that never changes, such as that of padding, or ``None``.
    """

    def __init__(
        self, tensors: Sequence[Tensor], eps: float, density: float = 1.0, still_rows: Sequence[int | None] = ()
    ) -> None:
        self._still_rows = dict(zip(map(id, tensors), still_rows, strict=False))
        self.tensors, self.density = list(tensors), density
        self.eps = 2.0 ** round(math.log2(eps))
        self._copied: set[int] = set()

    def settle(self) -> None:
        """Round the weights so that moves are exact. Call it before them; a second call changes nothing."""
        self._copied = set()
        for k, tensor in enumerate(self.tensors):
            largest = float(torch.stack(torch.aminmax(tensor.detach())).abs().max())
            if largest + self.eps < 2 * self.eps / torch.finfo(tensor.dtype).eps:
                self._in_blocks(tensor, self._round)
            else:
                self._copied.add(k)

    def _round(self, first: int, block: Tensor) -> None:
        away = torch.copysign(torch.full_like(block, self.eps), block)
        block.add_(away).sub_(away)

    @contextmanager
    def moved(self, seed: int, sign: int) -> Iterator[None]:
        """Within the block, the weights are ``eps`` further along a direction, or with ``sign=-1`` against it."""
        copies = {k: self.tensors[k].detach().clone() for k in self._copied}
        self._move(seed, sign * self.eps, range(len(self.tensors)))
        try:
            yield
        finally:
            self._move(seed, -sign * self.eps, [k for k in range(len(self.tensors)) if k not in copies])
            for k, copy in copies.items():
                self.tensors[k].detach().copy_(copy)

    def _move(self, seed: int, distance: float, which: Sequence[int]) -> None:
        for k in which:
            own = key(seed, k)

            def move(first: int, block: Tensor, own: int = own) -> None:
                if self._takes(own, first):
                    block.add_(signs(own, first, block.numel(), block.dtype, block.device), alpha=distance)

            self._in_blocks(self.tensors[k], move)

    def _takes(self, own: int, first: int) -> bool:
        """Whether a direction moves a block."""
        return self.density == 1.0 or uniform(own, first) < self.density

    def descend(self, slopes: Mapping[int, float], rates: Sequence[tuple[float, float]]) -> None:
        """Take a step of SGD with the gradient ``sum_seed slope z(seed)``. Settled weights stay settled.

        Args:
            slopes: The slope along each direction, by its seed.
            rates: Learning rate and weight decay of each tensor.
        """
        for k, (tensor, (lr, decay)) in enumerate(zip(self.tensors, rates, strict=True)):
            own = [(key(seed, k), slope / self.density) for seed, slope in slopes.items() if slope]
            self._in_blocks(tensor, partial(self._descend_block, own, lr, decay, k not in self._copied))

    def _descend_block(
        self, slopes: list[tuple[int, float]], lr: float, decay: float, rounds: bool, first: int, block: Tensor
    ) -> None:
        wide = torch.promote_types(block.dtype, torch.float32)
        gradient = torch.zeros(block.shape, dtype=wide, device=block.device)
        for seed, slope in slopes:
            if self._takes(seed, first):
                gradient.add_(signs(seed, first, block.numel(), wide, block.device), alpha=slope)
        if decay:
            block.mul_(1.0 - lr * decay)
        block.sub_(gradient.mul_(lr))  # two operations: one with a factor rounds differently on some devices
        if rounds:
            self._round(first, block)

    def _in_blocks(self, tensor: Tensor, change: Callable[[int, Tensor], None]) -> None:
        """Call ``change(first, block)`` with a tensor's blocks, which it changes in place."""
        values = tensor.detach()
        dense = values.contiguous()
        flat = dense.view(-1)
        size = BLOCK if values.is_cpu or self.density < 1.0 else _MANY
        row = self._still_rows.get(id(tensor))
        with kept_values([] if row is None else [dense[row]]):
            for first in range(0, flat.numel(), size):
                change(first, flat[first : first + size])
        if dense.data_ptr() != values.data_ptr():
            values.copy_(dense)

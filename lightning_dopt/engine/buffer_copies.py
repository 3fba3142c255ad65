"""Recognizes buffers that follow a weight matrix, as a moving average does, in plans with replicas that differ.

An average of a matrix's earlier values cannot differ more between the ranks than the matrix has. Sending it in the rounds would
make it more equal than the weights themselves, at many times their cost.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from lightning_dopt._utils.products import matmul
from lightning_dopt.comm.world import Comm, World
from lightning_dopt.flat.slots import real

_NUMBERS = 16
"""The length of a sketch."""
_COSINE = 0.8
"""From this cosine on, a buffer resembles a matrix."""
_MARGIN = 2.0
"""A copy may differ so many times as much as its matrix, since sketches are inexact and miss most steps."""


class _Range(NamedTuple):
    """The largest and the smallest value that any rank has for each number of a sketch."""

    high: list[float]
    low: list[float]

    @property
    def spread(self) -> float:
        return math.dist(self.high, self.low)

    def cosine(self, other: _Range) -> float:
        lengths = math.hypot(*self.high) * math.hypot(*other.high)
        if not 0.0 < lengths < math.inf:
            return 0.0
        return math.fsum(a * b for a, b in zip(self.high, other.high, strict=True)) / lengths


class WeightCopies:
    """Decides, alike on all ranks, which buffers are copies of weights. Buffers and weights are known by their positions.

    Args:
        weights: The trained parameters.
        world: The ranks.
        label: Name in the ledger.
    """

    def __init__(self, weights: Sequence[Tensor], world: World, label: str) -> None:
        self._weights = weights
        self._world = world
        self._label = label
        self.found: dict[int, tuple[int, float]] = {}
        """For each copy, its matrix and the largest spread that this matrix has had between the ranks."""

    def update(self, buffers: Mapping[int, Tensor]) -> Comm[None]:
        """Find the copies among buffers that differ between the ranks, which must include those found before. Collective."""
        shapes = {buffer.shape for buffer in buffers.values() if buffer.dim() > 1}
        weights = {k: real(weight) for k, weight in enumerate(self._weights) if real(weight).shape in shapes}
        shapes = {weight.shape for weight in weights.values()}
        buffers = {k: buffer for k, buffer in buffers.items() if buffer.shape in shapes}
        if not buffers:
            return
        ranges = yield from self._ranges([*weights.values(), *buffers.values()])
        of_weights = dict(zip(weights, ranges, strict=False))
        for (position, buffer), own in zip(buffers.items(), ranges[len(weights) :], strict=True):
            if position in self.found:
                matrix, peak = self.found.pop(position)
            else:
                alike = [k for k, weight in weights.items() if weight.shape == buffer.shape]
                cosine, matrix = max((own.cosine(of_weights[k]), k) for k in alike)
                if cosine < _COSINE:
                    continue
                peak = 0.0
            peak = max(peak, of_weights[matrix].spread)
            if own.spread < _MARGIN * peak:
                self.found[position] = (matrix, peak)

    def _ranges(self, tensors: Sequence[Tensor]) -> Comm[list[_Range]]:
        matrices = [tensor.detach().flatten(1) for tensor in tensors]
        longest = max(max(matrix.shape) for matrix in matrices)
        # The numbers of a GPU's generator depend on its model.
        generator = torch.Generator().manual_seed(0)
        bits = torch.randint(2, (longest, 2, _NUMBERS), generator=generator, dtype=torch.int8, device="cpu")
        left, right = bits.to(matrices[0].device).float().sub_(0.5).unbind(1)
        sketches = []
        for matrix in matrices:
            rows, columns = matrix.shape
            sketches.append(matmul(matrix.to(right), right[:columns]).mul_(left[:rows]).sum(0))
        own = torch.stack(sketches)
        # The maximum with NaN would depend on the order of the ranks.
        both = torch.stack([own, -own]).nan_to_num_(nan=math.inf)
        high, negated_low = (yield self._world.all_reduce_max(both, self._label)).cpu()
        return list(map(_Range, high.tolist(), negated_low.neg().tolist()))

"""Factors plus a shuffled diagonal: the form of SLTrain in which the support reaches every row and every column."""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from lightning_dopt.lowrank.cola_sltrain import SparseLinear, whole_matrix
from lightning_dopt.lowrank.method import Method

THIN_FROM = 256
"""The smaller side of a layer from which on thin products save more time than selecting the inputs takes."""


class Diagonal(Method):
    """Factors plus a trained diagonal: ``W = B A + S``, where ``S`` connects each output directly to an input.

    The inputs are shuffled, and each has a connection. So ``W`` has full rank, for about ``max(in, out)`` more weights than plain
    factors. ``A`` and ``B`` start orthogonal, with singular values of 0.7 and 0.1. Each row of ``S`` starts with the norm 0.5.

    Source: the layer of :class:`SLTrain`. The support and the start are ours.
    """

    plain_elsewhere = True

    def layer(self, linear: nn.Linear, rank: int, name: str, first: bool) -> nn.Module:
        """See :meth:`Method.layer`."""
        return DiagonalLinear(linear, rank, _connections(linear), scale=1.0)

    def cost(self, linear: nn.Linear, rank: int, first: bool) -> int:
        """See :meth:`Method.cost`."""
        return super().cost(linear, rank, first) + _connections(linear)


def _connections(linear: nn.Linear) -> int:
    """Count the elements of ``S``. All rows have equally many."""
    return math.ceil(linear.in_features / linear.out_features) * linear.out_features


class DiagonalLinear(SparseLinear):
    """``y = (b a + S) x + bias``; element ``k`` of ``values`` lies in row ``k % out`` of ``S``."""

    @torch.no_grad()
    def _draw_sparse(self) -> None:
        if self.a.is_meta:
            return
        gain = 0.0 if self.starts_at_zero else 1.0
        _draw_orthogonal(self.a, 0.7)
        _draw_orthogonal(self.b, 0.1 * gain)
        count = len(self.support)
        per_row = count // self.out_features
        self.values.bernoulli_(0.5).sub_(0.5).mul_(gain / math.sqrt(per_row))

        places = torch.arange(count, device=self.support.device)
        shuffled = torch.randperm(max(self.in_features, self.out_features), device=places.device)
        columns = shuffled[places % len(shuffled)] % self.in_features
        rows = places % self.out_features
        self.support.copy_(rows * self.in_features + columns)

    def forward(self, x: Tensor) -> Tensor:
        """Map (..., in) to (..., out)."""
        # TorchScript cannot read THIN_FROM.
        if torch.jit.is_scripting():  # type: ignore[attr-defined]
            return functional.linear(x, whole_matrix(self.a, self.b, self.values, self.support, 1.0), self.bias)
        if min(self.in_features, self.out_features) < THIN_FROM:
            return functional.linear(x, whole_matrix(self.a, self.b, self.values, self.support, 1.0), self.bias)
        y = functional.linear(functional.linear(x, self.a), self.b, self.bias)
        columns = (self.support % self.in_features).expand(*x.shape[:-1], -1)
        direct = x.to(y.dtype).gather(-1, columns) * self.values.to(y.dtype)
        for part in torch.split(direct, self.out_features, -1):
            y = y + part
        return y


def _draw_orthogonal(factor: Any, singular_value: float) -> None:
    # QR exists neither for 16 bits nor on every device.
    drawn = nn.init.orthogonal_(torch.empty(factor.shape, dtype=torch.float32, device="cpu"), singular_value)
    if hasattr(factor, "device_mesh"):
        from torch.distributed.tensor import distribute_tensor

        drawn = distribute_tensor(drawn, factor.device_mesh, factor.placements)
    factor.copy_(drawn)

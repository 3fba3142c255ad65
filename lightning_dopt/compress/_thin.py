"""Products of large matrices with thin ones, in the forms that are fast on a CPU.

A product of a 1024 x 1024 matrix with a thin factor runs at memory bandwidth on one thread only in the right layout: with
MKL on an AMD processor ``M^T P`` takes ten times as long as ``(P^T M)^T``, and batched products are as slow as the slowest
form. So matrices are multiplied one by one, with the thin factors laid out for them. Other devices get one batched product.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import torch
from torch import Tensor

from lightning_dopt._utils.products import add_matmul, matmul
from lightning_dopt.flat.slots import add_each, copy_each
from lightning_dopt.flat.stacks import at_once, stack

_ROWS = 1 << 18
"""Elements of the result processed at a time when columns are added one by one."""
_FEW = 4
"""Up to this many columns, a product with a matrix is fastest column by column."""


def times(matrices: Sequence[Tensor], q: Tensor, rough: bool = False) -> Tensor:
    """``M_i Q_i`` for matrices (a, b) and ``q`` (count, b, r): (count, a, r)."""
    if q.device.type != "cpu":
        return matmul(stack(matrices), q, rough=rough)
    rows = q.mT.contiguous()
    if q.shape[-1] <= _FEW:
        return torch.stack([matmul(m, row.T) for m, row in zip(matrices, rows, strict=True)])
    return torch.stack([matmul(row, m.T) for m, row in zip(matrices, rows, strict=True)]).mT.contiguous()


def transposed_times(matrices: Sequence[Tensor], p: Tensor, rough: bool = False) -> Tensor:
    """``M_i^T P_i`` for matrices (a, b) and ``p`` (count, a, r): (count, b, r)."""
    if p.device.type != "cpu":
        return matmul(stack(matrices).mT, p, rough=rough)
    rows = p.mT.contiguous()
    return torch.stack([matmul(row, m) for m, row in zip(matrices, rows, strict=True)]).mT.contiguous()


def add_products(results: Sequence[Tensor], p: Tensor, q: Tensor, factor: float, clear: bool = False) -> None:
    """``R_i += factor P_i Q_i^T`` in place for ``p`` (count, a, r), ``q`` (count, b, r) and matrices ``R`` (a, b).

    With ``clear`` the old contents are ignored, even if they are not numbers.
    """
    count = min(len(results), at_once(p.device) // results[0].numel())
    # A sum of several results takes the factor without a launch.
    if factor != 1.0 and (clear or count <= 1):
        p = p * factor
    if count > 1:
        write = copy_each if clear else partial(add_each, factor=factor)
        for first in range(0, len(results), count):
            some = slice(first, first + count)
            write(results[some], matmul(p[some], q[some].mT).unbind())
        return
    for result, left, right in zip(results, p, q.mT.contiguous(), strict=True):
        if left.device.type == "cpu" and left.shape[1] <= _FEW:
            _add_columns(result, left, right, clear)
        elif clear:
            matmul(left, right, out=result)
        else:
            add_matmul(result, left, right)


def _add_columns(result: Tensor, left: Tensor, right: Tensor, clear: bool) -> None:
    step = max(1, _ROWS // right.shape[1])
    for first in range(0, len(result), step):
        rows, part = left[first : first + step], result[first : first + step]
        for k in range(left.shape[1]):
            if clear and not k:
                matmul(rows[:, :1], right[:1], out=part)
            else:
                add_matmul(part, rows[:, k : k + 1], right[k : k + 1])

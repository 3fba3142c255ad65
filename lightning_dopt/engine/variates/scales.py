"""The size of each element of a gradient, from the mean squares of its row and its column, as in Adafactor.

A **summary** is one vector with the mean squares of the rows, and then those of the columns.
"""

from __future__ import annotations

import torch
from torch import Size, Tensor

_FEW = 256
"""So many rows or columns always have a number each."""
_SHARE = 32
"""More of them have one only if each stands for so many weights. Summaries of LoRA would otherwise rival its messages."""


def _lengths(shape: Size) -> tuple[int, int]:
    """Return how many numbers a summary has for the rows and for the columns."""
    rows = shape[0] if shape else 1
    columns = shape.numel() // rows
    most = max(_FEW, shape.numel() // _SHARE)
    if rows > most:
        rows = 1
    if columns > most:
        columns = 1
    return rows, columns


def _as_matrix(tensor: Tensor) -> Tensor:
    return tensor.reshape(len(tensor) if tensor.dim() else 1, -1)


def length(shape: Size) -> int:
    """Return the length of the summary of a tensor."""
    return sum(_lengths(shape))


def summary(gradient: Tensor) -> Tensor:
    """Return the summary of a gradient."""
    squares = _as_matrix(gradient).float().square()
    rows, columns = _lengths(gradient.shape)
    of_rows = squares.mean(1).view(rows, -1).mean(1)
    of_columns = squares.mean(0).view(columns, -1).mean(1)
    return torch.cat([of_rows, of_columns])


def scale_(tensor: Tensor, summary: Tensor) -> Tensor:
    """Multiply a contiguous tensor by the root mean squares that a summary stands for, in place."""
    of_rows, of_columns = torch.split(summary, list(_lengths(tensor.shape)))
    relative = (of_rows / of_rows.mean()).nan_to_num()
    _as_matrix(tensor).mul_(relative.sqrt()[:, None]).mul_(of_columns.sqrt())
    return tensor

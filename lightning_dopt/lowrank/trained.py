"""Tell trained weights from a new draw, before a conversion discards them.

Nothing records where a tensor came from. So each test looks for something that no initialization gives, and one sign in one
layer is enough. A wrong yes costs the user the argument ``init``.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

import torch
from torch import Tensor, nn

from lightning_dopt._utils.products import matmul
from lightning_dopt.lowrank.choice import Conversion, ranks_of
from lightning_dopt.lowrank.matrices import Matrix
from lightning_dopt.lowrank.recovery import is_blank

_NORMS = (nn.LayerNorm, nn.GroupNorm, nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d)
_CHANCE = 8
"""The standard deviations that count as chance. They leave room for the many layers of a model, and for small ones."""
_ROWS, _COLUMNS = 256, 512


@torch.no_grad()
def first_trained(model: nn.Module, chosen: Sequence[Conversion], kept: Collection[str] = ()) -> str | None:
    """Return the path of a layer that these conversions replace and that is no new draw, apart from the ``kept`` ones."""
    for each in chosen:
        has_moved = _has_moved_norms(model.get_submodule(each["blocks"]))
        for path in [path for path, rank in ranks_of([each]).items() if rank and path not in kept]:
            matrix = Matrix.at(model, path)
            rows = matrix.as_rows(matrix.weight).flatten(0, -2)[:_ROWS, :_COLUMNS]
            if is_blank(rows):
                continue
            corner = rows.to("cpu", torch.float32)
            corner = corner / corner.abs().max()
            has_gradient = matrix.weight.grad is not None
            if has_moved or has_gradient or _has_related_rows(corner) or _has_blurred_bounds(corner):
                return path
    return None


def _has_moved_norms(stack: nn.Module) -> bool:
    """The shift of a normalization starts as a constant. Its scale may not, as in DCGAN."""
    shifts = [part.bias for part in stack.modules() if isinstance(part, _NORMS) and part.bias is not None]
    return any(not shift.is_meta and shift.min() < shift.max() for shift in shifts)


def _has_related_rows(corner: Tensor) -> bool:
    """Compare the overlap of rows with that of the same elements with random signs. Their sizes may have any pattern."""
    rows = corner if len(corner) <= corner.shape[1] else corner.T
    overlaps = matmul(rows, rows.T).square().triu(1)
    by_chance = matmul(rows.square(), rows.square().T).triu(1)
    deviation = (2 * by_chance.square().sum()).sqrt()
    return bool(overlaps.sum() - by_chance.sum() > _CHANCE * deviation)


def _has_blurred_bounds(corner: Tensor) -> bool:
    """A uniform draw, which is torch's default, ends sharply at twice its mean size. A few steps carry elements beyond that."""
    sizes = corner[corner != 0].abs()
    chance = _CHANCE / len(sizes) ** 0.5
    kurtosis = sizes.pow(4).mean() / sizes.square().mean() ** 2
    # It is 1.8 for a uniform draw, and 2.37 for a normal one that is cut at two deviations.
    is_flat = kurtosis < 2.37 - 2 * chance
    rounding = torch.finfo(torch.bfloat16).eps
    return bool(is_flat and sizes.max() > 2 * sizes.mean() * (1 + chance / 3**0.5 + rounding))

"""The outer optimizer of IsoLoCo, with steps of equal singular values."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor
from torch.optim import Optimizer
from typing_extensions import override

from lightning_dopt._utils.checks import check_float
from lightning_dopt._utils.products import matmul
from lightning_dopt.outer.optimizers import Outer

_LARGE = 64
"""Shorter side from which eigenvectors take less time than singular vectors."""


class Isotropic(Outer):
    """SGD on the anchor, with the singular values of each matrix of the mean change replaced by their mean.

    ``d = U S V^T`` becomes ``mean(S) U V^T``, and then drives SGD with Nesterov momentum. Averaging over many ranks shrinks the
    directions in which their changes differ, and this step makes up for it. Tensors that are not matrices take the plain step.

    Singular values of zero, up to rounding, stay zero and do not count in the mean, because their singular vectors are arbitrary.
    This is our choice; for matrices of full rank it makes no difference.

    Each rank computes one decomposition per matrix and round. Anchors stay equal to the last bit only if all ranks
    have the same kind of device and the same version of torch.

    Args:
        lr: Outer learning rate.
        momentum: Outer momentum in [0, 1), Nesterov unless 0.

    Raises:
        ValueError: ``lr <= 0`` or ``momentum`` outside [0, 1).

    Source: Horoi et al., "Can Model Merging Improve Aggregation in DiLoCo?", arXiv 2607.03011; defaults of the authors'
    configurations for 8 ranks.
    """

    sharded = False

    def __init__(self, lr: float = 1.8, momentum: float = 0.8) -> None:
        self.lr = check_float("Isotropic", "lr", lr, 0.0, open_low=True)
        self.momentum = check_float("Isotropic", "momentum", momentum, 0.0, 1.0, open_high=True)

    @override
    def build(self, anchors: list[Tensor]) -> Optimizer:
        return _IsotropicSGD(anchors, lr=self.lr, momentum=self.momentum, nesterov=self.momentum > 0)


class _IsotropicSGD(torch.optim.SGD):
    @torch.no_grad()
    def step(self, closure: Callable[[], float] | None = None) -> float | None:  # type: ignore[override]
        for group in self.param_groups:
            for p in group["params"]:
                if p.grad is not None and p.dim() == 2 and min(p.shape) > 1:
                    p.grad.copy_(with_equal_singular_values(p.grad))
        return super().step(closure)


def with_equal_singular_values(matrix: Tensor) -> Tensor:
    """Replace all nonzero singular values of a matrix by their mean."""
    if matrix.dtype == torch.float32 and min(matrix.shape) >= _LARGE:
        if matrix.shape[0] < matrix.shape[1]:
            return _by_eigenvectors(matrix.T).T
        return _by_eigenvectors(matrix)
    u, s, vh = torch.linalg.svd(matrix, full_matrices=False)
    smallest = s[0] * max(matrix.shape) * torch.finfo(s.dtype).eps
    nonzero = s > smallest
    mean = s.sum() / nonzero.sum().clamp(min=1)
    return matmul(u * (mean * nonzero), vh)


def _by_eigenvectors(tall: Tensor) -> Tensor:
    """The same as ``M V diag(mean / s) V^T``, from ``M^T M = V diag(s^2) V^T``.

    In float64 the squares resolve smaller singular values than a decomposition of ``M`` in float32 does.
    """
    gram = tall.new_zeros(tall.shape[1], tall.shape[1], dtype=torch.float64)
    step = max(_LARGE, len(gram) // 8)
    for rows in torch.split(tall, max(1, 2**20 // tall.shape[1])):
        wide = rows.double()
        for first in range(0, len(gram), step):  # only the lower triangle is read
            last = first + step
            gram[first:last, :last].addmm_(wide[:, first:last].T, wide[:, :last])
    squares, v = torch.linalg.eigh(gram, UPLO="L")
    s = squares.clamp(min=0.0).sqrt()
    nonzero = s > s[-1] * len(tall) * torch.finfo(tall.dtype).eps
    factors = torch.where(nonzero, s.sum() / nonzero.sum().clamp(min=1) / s, 0.0)
    return matmul(tall, ((v * factors) @ v.T).to(tall.dtype))

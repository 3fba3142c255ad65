"""Bring the singular values of matrices close to each other, by a few matrix products."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

import torch
from torch import Tensor

COEFFICIENTS = (3.4445, -4.775, 2.0315)
"""Muon's polynomial ``a s + b s^3 + c s^5`` (Jordan et al., 2024): steep at 0, and then between 0.68 and 1.2."""
ITERATIONS = 3
"""They level singular values down to about a fortieth of the largest. Five gave no lower loss."""
FEW = 4
"""Up to so many directions, a step with the whole norm overshoots where rounds converge, and small convex problems diverge."""
_TILE = 2**20
"""Elements of scratch at a time, unless one Gram matrix has more."""


def make_isotropic(tensors: Iterable[Tensor], share: float = 1.0, project: bool = False) -> None:
    """Replace each matrix ``D = U S V^T``, in place, by a multiple of ``O = U p(S) V^T``, where ``p(S)`` is about 1.

    The result has the norm ``|D| cos(D, O)^w`` with ``w = min(1, FEW / |O|^2)``. So a matrix with many directions keeps its norm,
    and one with few becomes its projection ``mean(S) U V^T``.

    A tensor with more dimensions, such as the kernel of a convolution, is a matrix with one row for each index of its first.
    Vectors stay as they are, and so do elements that are zero.

    Args:
        tensors: Contiguous, on one device and of one dtype.
        share: Weight of that result in a mix with the matrix as it was.
        project: Whether ``w`` is 1, however many directions a matrix has.
    """
    by_side: dict[int, list[Tensor]] = {}
    for tensor in tensors if share else ():
        if _is_matrix(tensor.shape):
            matrix = tensor.flatten(1)
            tall = matrix if matrix.shape[0] >= matrix.shape[1] else matrix.T
            by_side.setdefault(tall.shape[1], []).append(tall)
    for side, matrices in by_side.items():
        count = max(1, _TILE // side**2)
        for first in range(0, len(matrices), count):
            batch = matrices[first : first + count]
            factors = _factors(torch.stack([tall.T @ tall for tall in batch]), project).mul_(share)
            factors.diagonal(dim1=1, dim2=2).add_(1.0 - share)
            for tall, factor in zip(batch, factors, strict=True):
                _multiply(tall, factor)


def scratch(shapes: Iterable[torch.Size]) -> int:
    """Return the most elements that :func:`make_isotropic` needs at a time for tensors of these shapes."""
    sides = Counter(min(shape[0], shape.numel() // shape[0]) for shape in shapes if _is_matrix(shape))
    return 6 * max((min(count, max(1, _TILE // side**2)) * side**2 for side, count in sides.items()), default=0)


def _is_matrix(shape: torch.Size) -> bool:
    return len(shape) > 1 and 1 < shape[0] < shape.numel()


def _factors(gram: Tensor, project: bool) -> Tensor:
    """Return ``Q`` for each ``D^T D`` of a batch, so that ``D Q`` is the result.

    The iterations run on the Gram matrix, which is smaller than ``D`` unless that is square.
    """
    a, b, c = COEFFICIENTS
    tiny = torch.finfo(gram.dtype).tiny
    gram /= gram.amax((1, 2), keepdim=True).clamp_(min=tiny)  # the squares in the norm could underflow
    gram /= torch.linalg.matrix_norm(gram, keepdim=True).clamp_(min=tiny)
    current, factor = gram, None
    for k in range(ITERATIONS):
        step = torch.baddbmm(current, current, current, beta=b, alpha=c)
        step.diagonal(dim1=1, dim2=2).add_(a)
        factor = step if factor is None else factor @ step
        if k < ITERATIONS - 1:
            current = step @ current @ step
    assert factor is not None
    overlap = (factor * gram).sum((1, 2), keepdim=True)
    square = (factor @ gram).mul_(factor).sum((1, 2), keepdim=True)
    square.clamp_(min=tiny)
    energy = gram.diagonal(dim1=1, dim2=2).sum(1).view_as(square).clamp_(min=1.0)  # unless it is zero
    cosine = overlap / (energy * square).sqrt()
    exponent = 1.0 if project else (FEW / square).clamp_(max=1.0)
    return factor.mul_((energy / square).sqrt() * cosine.clamp_(min=0.0) ** exponent)


def _multiply(tall: Tensor, factor: Tensor) -> None:
    """Compute ``tall @ factor`` in place, and keep the zeros of pruned weights."""
    for rows in torch.split(tall, max(1, _TILE // len(factor))):
        product = rows @ factor if rows.stride(1) == 1 else (factor.T @ rows.T).T  # in the layout of the rows
        rows.sign_().abs_().mul_(product)

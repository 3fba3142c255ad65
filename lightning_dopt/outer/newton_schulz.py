"""Bring the singular values of matrices close to each other, by a few matrix products."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from lightning_dopt._utils.products import add_matmul, is_rounded, matmul
from lightning_dopt.flat import stacks

COEFFICIENTS = (3.4445, -4.775, 2.0315)
"""Muon's polynomial ``a s + b s^3 + c s^5`` (Jordan et al., 2024): steep at 0, and then between 0.68 and 1.2."""
ITERATIONS = 3
"""They equalize singular values down to about a fortieth of the largest. Five gave no lower loss."""
FEW = 4
"""Up to so many directions, a step with the whole norm overshoots where rounds converge, and small convex problems diverge."""
BLOCK = 128
"""The least width of the blocks into which a matrix is divided, so that a weight costs the same in a model of any width."""
_TILE = 2**20
"""Elements of scratch at a time, unless a matrix has more than :data:`_PARTS` times as many."""
_PARTS = 32
"""The most parts in which the rows of a matrix are multiplied, since each takes launches."""


def make_isotropic(tensors: Iterable[Tensor], share: float | Sequence[Tensor] = 1.0, project: bool = False) -> None:
    """Replace each matrix ``D = U S V^T``, in place, by a multiple of ``O = U p(S) V^T``, where ``p(S)`` is about 1.

    The result has the norm ``|D| cos(D, O)^w`` with ``w = min(1, FEW / |O|^2)``. So a matrix with many directions keeps its norm,
    and one with few becomes its projection ``mean(S) U V^T``.

    A tensor with more dimensions, such as the kernel of a convolution, is a matrix with one row for each index of its first.
    Vectors stay as they are, and so do elements that are zero. The shorter side of a matrix is divided into as many blocks as
    leave each :data:`BLOCK` wide, and each block is such a ``D``.

    Args:
        tensors: Contiguous, on one device and of one dtype.
        share: Weight of that result in a mix with the matrix as it was: one for all, or a scalar on the device for each tensor.
        project: Whether ``w`` is 1, however many directions a matrix has.
    """
    tensors = list(tensors)
    chosen = [k for k, tensor in enumerate(tensors) if _is_matrix(tensor.shape)]
    if share == 0.0 or not chosen:
        return
    single = []
    for group in stacks.groups(chosen, lambda k: (tensors[k].shape, None), stacks.at_once(tensors[0].device)):
        if len(group) == 1:
            single += group
            continue
        with stacks.stacked([tensors[k] for k in group]) as stack:
            make_each_isotropic(stack, _shares_of(share, group), project)
    _without_copies({k: tensors[k] for k in single}, share, project)


def _shares_of(share: float | Sequence[Tensor], indices: Sequence[int]) -> float | Tensor:
    if isinstance(share, Sequence):
        return stacks.stack([share[k] for k in indices])
    return share


def _without_copies(tensors: dict[int, Tensor], share: float | Sequence[Tensor], project: bool) -> None:
    """Treat matrices where they are, a few rows at a time. Their keys are their places in ``share``."""
    talls = {k: _tall(tensor.flatten(1)) for k, tensor in tensors.items()}
    # Matrices with the same shorter side have Gram matrices of one shape, so their iterations run as a batch.
    for batch in stacks.groups(talls, lambda k: (_gram_shape(talls[k].shape[1]), None), _TILE):
        for of_width in zip(*(_blocks(talls[k]) for k in batch), strict=True):
            grams = torch.stack([_gram(blocks) for blocks in of_width])
            for blocks, factors in zip(of_width, _factors(grams, _shares_of(share, batch), project), strict=True):
                _multiply(blocks, factors)


def make_each_isotropic(stack: Tensor, share: float | Tensor = 1.0, project: bool = False) -> None:
    """Do :func:`make_isotropic` for the tensors in a contiguous stack, with the launches of one and the scratch of all."""
    if len(stack) == 1 or not _is_matrix(stack.shape[1:]):
        make_isotropic(stack.unbind(), share.unbind() if isinstance(share, Tensor) else share, project)
        return
    for blocks in _blocks(_tall(stack.flatten(2))):
        batch = blocks.flatten(0, 1).view(blocks.shape)  # copies once, if each product would have to
        product = matmul(batch, _factors(matmul(batch.mT, batch), share, project))
        blocks.sign_().abs_().mul_(product)  # keeps the zeros of pruned weights


def _tall(matrices: Tensor) -> Tensor:
    return matrices.mT if matrices.shape[-2] < matrices.shape[-1] else matrices


def _blocks(talls: Tensor) -> list[Tensor]:
    """Return views of the blocks, with their index before the rows. A second view has those that are one column narrower."""
    side = talls.shape[-1]
    width, wider = divmod(side, max(1, side // BLOCK))
    columns = wider * (width + 1)
    parts = {width + 1: talls[..., :columns], width: talls[..., columns:]}
    return [torch.unflatten(part, -1, (-1, size)).transpose(-3, -2) for size, part in parts.items() if part.numel()]


def _gram_shape(side: int) -> torch.Size:
    """Return the shape of the Gram matrices of a matrix's blocks, one below the other."""
    return torch.Size((side, side // max(1, side // BLOCK)))


def _parts(blocks: Tensor) -> Sequence[Tensor]:
    """Return the blocks of a matrix, a few rows at a time."""
    return blocks.tensor_split(min(_PARTS, -(-blocks.numel() // _TILE)), dim=1)


def scratch(shapes: Iterable[torch.Size]) -> int:
    """Return the most elements that :func:`make_isotropic` needs at a time for tensors of these shapes."""
    matrices = [shape for shape in shapes if _is_matrix(shape)]
    grams = Counter(_gram_shape(min(shape[0], shape[1:].numel())) for shape in matrices)
    for_iterations = [6 * min(count, max(1, _TILE // gram.numel())) * gram.numel() for gram, count in grams.items()]
    return max(for_iterations + [shape.numel() // _PARTS for shape in matrices], default=0)


def _is_matrix(shape: torch.Size) -> bool:
    return len(shape) > 1 and 1 < shape[0] < shape.numel()


def _gram(blocks: Tensor) -> Tensor:
    """Return ``D^T D`` for each block of a matrix."""
    # An exact product of rounded operands copies them, so it gets a few rows at a time.
    first, *others = _parts(blocks) if is_rounded(blocks) else [blocks]
    grams = matmul(first.mT, first)
    for rows in others:
        grams += matmul(rows.mT, rows)
    return grams


def _factors(gram: Tensor, share: float | Tensor, project: bool) -> Tensor:
    """Return ``Q`` for each ``D^T D``, by matrix and block, so that ``D Q`` is the result."""
    tiny = torch.finfo(gram.dtype).tiny
    gram /= gram.amax((2, 3), keepdim=True).clamp_(min=tiny)  # the squares in the norm could underflow
    gram /= torch.linalg.matrix_norm(gram, keepdim=True).clamp_(min=tiny)
    factor = _polynomial(gram.flatten(0, 1)).view_as(gram)
    overlap = (factor * gram).sum((2, 3), keepdim=True)
    square = matmul(factor, gram).mul_(factor).sum((2, 3), keepdim=True)
    energy = gram.diagonal(dim1=2, dim2=3).sum(2).view_as(square).clamp_(min=1.0)  # unless it is zero
    factor.mul_(_multiple(energy, overlap, square, project))
    if isinstance(share, Tensor):
        factor.mul_(share[:, None, None, None]).diagonal(dim1=2, dim2=3).add_(1.0 - share[:, None, None])
    elif share != 1.0:
        factor.mul_(share).diagonal(dim1=2, dim2=3).add_(1.0 - share)
    return factor


def _polynomial(gram: Tensor) -> Tensor:
    """Return ``Q`` for each ``D^T D`` of norm 1 in a batch, so that ``O = D Q``.

    The iterations run on the Gram matrix, which is smaller than ``D`` unless that is square.
    """
    a, b, c = COEFFICIENTS
    current = gram
    factor = None
    for k in range(ITERATIONS):
        step = add_matmul(current.clone(), current, current, beta=b, alpha=c)
        step.diagonal(dim1=1, dim2=2).add_(a)
        factor = step if factor is None else matmul(factor, step)
        if k < ITERATIONS - 1:
            current = matmul(matmul(step, current), step)
    assert factor is not None
    return factor


def _multiple(energy: Tensor, overlap: Tensor, square: Tensor, project: bool) -> Tensor:
    """Return the multiple of ``O`` that is the result, from ``|D|^2``, ``<D, O>`` and ``|O|^2``."""
    square = square.clamp(min=torch.finfo(square.dtype).tiny)
    cosine = overlap / (energy * square).sqrt()
    exponent = 1.0 if project else (FEW / square).clamp_(max=1.0)
    return (energy / square).sqrt() * cosine.clamp_(min=0.0) ** exponent


def _multiply(blocks: Tensor, factors: Tensor) -> None:
    """Compute ``blocks @ factors`` in place, and keep the zeros of pruned weights."""
    for rows in _parts(blocks):
        # The product gets the memory layout of the rows.
        product = matmul(rows, factors) if rows.stride(2) == 1 else matmul(factors.mT, rows.mT).mT
        # The rows first become a mask of their non-zero elements, which needs no further memory.
        rows.sign_().abs_().mul_(product)

"""Bring the singular values of matrices close to each other, by a few matrix products."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from functools import partial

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
_TILE = 2**20
"""Elements of scratch at a time, unless one Gram matrix has more."""
_HALF_TILE = 2**24
"""The same for the Gram matrices in float16. Their iterations take 250 launches for any number of them."""
_LARGE = 1024
"""Shorter side from which products on an accelerator take longer than their launches."""
_HALF_NORM = 128.0
"""The norm that a matrix is given in float16. Its Gram matrix then cannot overflow, and few elements underflow."""
_WIDE = 256
"""Side from which a CPU gains by computing one triangle of a symmetric product."""
_BANDS = 8
"""Bands of rows in which one triangle of a symmetric product is computed: 9/16 of the operations of the whole."""


def make_isotropic(tensors: Iterable[Tensor], share: float | Sequence[Tensor] = 1.0, project: bool = False) -> None:
    """Replace each matrix ``D = U S V^T``, in place, by a multiple of ``O = U p(S) V^T``, where ``p(S)`` is about 1.

    The result has the norm ``|D| cos(D, O)^w`` with ``w = min(1, FEW / |O|^2)``. So a matrix with many directions keeps its norm,
    and one with few becomes its projection ``mean(S) U V^T``.

    A tensor with more dimensions, such as the kernel of a convolution, is a matrix with one row for each index of its first.
    Vectors stay as they are, and so do elements that are zero.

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
        if len(group) == 1 or uses_half(tensors[group[0]].flatten(1)):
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
    talls = {}
    by_side: dict[int, list[int]] = {}
    for k, tensor in tensors.items():
        tall = tensor.flatten(1)
        if tall.shape[0] < tall.shape[1]:
            tall = tall.T
        talls[k] = tall
        by_side.setdefault(tall.shape[1], []).append(k)

    # Matrices with the same shorter side have Gram matrices of one shape, so their iterations run as a batch.
    for side, indices in by_side.items():
        is_half = uses_half(talls[indices[0]])
        count = _batch_size(side, is_half)
        for first in range(0, len(indices), count):
            batch = indices[first : first + count]
            if is_half:
                _in_half([talls[k] for k in batch], _shares_of(share, batch), project)
                continue
            factors = _factors(torch.stack([_gram(talls[k]) for k in batch]), _shares_of(share, batch), project)
            for k, factor in zip(batch, factors, strict=True):
                _multiply(talls[k], factor)


def _batch_size(side: int, half: bool) -> int:
    return max(1, (_HALF_TILE if half else _TILE) // side**2)


def make_each_isotropic(stack: Tensor, share: float | Tensor = 1.0, project: bool = False) -> None:
    """Do :func:`make_isotropic` for the tensors in a contiguous stack, with the launches of one and the scratch of all."""
    if len(stack) == 1 or not _is_matrix(stack.shape[1:]) or uses_half(stack[0].flatten(1)):
        make_isotropic(stack.unbind(), share.unbind() if isinstance(share, Tensor) else share, project)
        return
    tall = stack.flatten(2)
    if tall.shape[1] < tall.shape[2]:
        tall = tall.mT
    product = matmul(tall, _factors(matmul(tall.mT, tall), share, project))
    tall.sign_().abs_().mul_(product)  # keeps the zeros of pruned weights


def uses_half(matrix: Tensor) -> bool:
    """Return whether products are taken in float16, in which a GPU is up to 16 times faster than in float32.

    Muon takes bfloat16. Iterations on the Gram matrix need the three further bits of float16, which TF32 has too.
    """
    return matrix.device.type != "cpu" and matrix.dtype == torch.float32 and min(matrix.shape) >= _LARGE


def _in_half(talls: Sequence[Tensor], shares: float | Tensor, project: bool) -> None:
    """Treat matrices that have the same shorter side with products in float16; sums and norms stay in float32."""
    side = talls[0].shape[1]
    units = torch.stack([torch.linalg.vector_norm(tall) for tall in talls])
    units.div_(_HALF_NORM).clamp_(min=torch.finfo(units.dtype).tiny)
    grams = units.new_zeros(len(talls), side, side)
    for tall, unit, gram in zip(talls, units, grams, strict=True):
        for rows in torch.split(tall.div_(unit), side):
            gram.add_(_symmetric_product(rows.T[None], rows[None], half=True)[0])
    norms = torch.linalg.matrix_norm(grams).clamp_(min=1.0)  # unless it is zero
    factors = _polynomial(grams.div_(norms[:, None, None]), half=True).half()
    energies = grams.diagonal(dim1=1, dim2=2).sum(1).clamp_(min=1.0)
    for k, tall in enumerate(talls):
        share = shares[k] if isinstance(shares, Tensor) else shares
        _multiply_in_half(tall, factors[k], norms[k], energies[k], share, project)
        tall.mul_(units[k])


def _multiply_in_half(
    tall: Tensor, factor: Tensor, norm: Tensor, energy: Tensor, share: float | Tensor, project: bool
) -> None:
    """Replace a matrix by the result, given the norm of its Gram matrix, and the trace of that after a division by it."""
    parts = torch.split(tall, len(factor))
    products = [matmul(rows.half(), factor) for rows in parts]
    # These two also follow from the Gram matrix, but the factor would amplify its rounding errors a thousandfold.
    overlap = torch.stack([(rows * product).sum() for rows, product in zip(parts, products, strict=True)]).sum()
    square = torch.stack([product.float().square_().sum() for product in products]).sum()
    multiple = _multiple(energy, overlap / norm, square / norm, project)
    for rows, product in zip(parts, products, strict=True):
        result = product.float().mul_(multiple).mul_(rows != 0)  # keeps the zeros of pruned weights
        rows.lerp_(result, share)


def _symmetric_product(left: Tensor, right: Tensor, half: bool = False) -> Tensor:
    """Return ``left @ right`` of two batches, for a result that is known to be symmetric; ``half`` multiplies in float16."""
    side = left.shape[1]
    if not (half or _is_wide(left)):
        return matmul(left, right)
    product = left.new_empty(len(left), side, side)
    if half:
        left, right = left.half(), right.half()
    height = -(-side // _BANDS)
    for first in range(0, side, height):
        last = first + height
        band = matmul(left[:, first:last], right[:, :, :last])
        product[:, first:last, :last] = band
        product[:, :first, first:last] = band[:, :, :first].mT
    return product


def _is_wide(batch: Tensor) -> bool:
    return batch.is_cpu and batch.shape[1] >= _WIDE


def scratch(shapes: Iterable[torch.Size]) -> int:
    """Return the most elements that :func:`make_isotropic` needs at a time for tensors of these shapes."""
    matrices = [(min(shape[0], shape.numel() // shape[0]), shape.numel()) for shape in shapes if _is_matrix(shape)]
    sides = Counter(side for side, _ in matrices)
    for_iterations = [6 * min(count, _batch_size(side, side >= _LARGE)) * side**2 for side, count in sides.items()]
    for_half = [elements // 2 + 3 * side**2 for side, elements in matrices if side >= _LARGE]
    return max(for_iterations + for_half, default=0)


def _is_matrix(shape: torch.Size) -> bool:
    return len(shape) > 1 and 1 < shape[0] < shape.numel()


def _gram(tall: Tensor) -> Tensor:
    """Return ``D^T D``."""
    if not is_rounded(tall):
        return _symmetric_product(tall.T[None], tall[None])[0]
    # An exact product then copies its operands, so it gets a few rows at a time.
    side = tall.shape[1]
    gram = tall.new_zeros(side, side)
    for rows in torch.split(tall, max(side, _TILE // side)):
        gram += matmul(rows.T, rows)
    return gram


def _factors(gram: Tensor, share: float | Tensor, project: bool) -> Tensor:
    """Return ``Q`` for each ``D^T D`` of a batch, so that ``D Q`` is the result."""
    tiny = torch.finfo(gram.dtype).tiny
    gram /= gram.amax((1, 2), keepdim=True).clamp_(min=tiny)  # the squares in the norm could underflow
    gram /= torch.linalg.matrix_norm(gram, keepdim=True).clamp_(min=tiny)
    factor = _polynomial(gram)
    overlap = (factor * gram).sum((1, 2), keepdim=True)
    square = _symmetric_product(factor, gram).mul_(factor).sum((1, 2), keepdim=True)
    energy = gram.diagonal(dim1=1, dim2=2).sum(1).view_as(square).clamp_(min=1.0)  # unless it is zero
    factor.mul_(_multiple(energy, overlap, square, project))
    if isinstance(share, Tensor):
        factor.mul_(share[:, None, None]).diagonal(dim1=1, dim2=2).add_(1.0 - share[:, None])
    elif share != 1.0:
        factor.mul_(share).diagonal(dim1=1, dim2=2).add_(1.0 - share)
    return factor


def _polynomial(gram: Tensor, half: bool = False) -> Tensor:
    """Return ``Q`` for each ``D^T D`` of norm 1 in a batch, so that ``O = D Q``.

    The iterations run on the Gram matrix, which is smaller than ``D`` unless that is square.
    """
    a, b, c = COEFFICIENTS
    # All these matrices are polynomials in the Gram matrix, so their products are symmetric.
    product = partial(_symmetric_product, half=half)
    current = gram
    factor = None
    for k in range(ITERATIONS):
        if half or _is_wide(gram):
            step = product(current, current).mul_(c).add_(current, alpha=b)
        else:
            step = add_matmul(current.clone(), current, current, beta=b, alpha=c)
        step.diagonal(dim1=1, dim2=2).add_(a)
        factor = step if factor is None else product(factor, step)
        if k < ITERATIONS - 1:
            current = product(product(step, current), step)
    assert factor is not None
    return factor


def _multiple(energy: Tensor, overlap: Tensor, square: Tensor, project: bool) -> Tensor:
    """Return the multiple of ``O`` that is the result, from ``|D|^2``, ``<D, O>`` and ``|O|^2``."""
    square = square.clamp(min=torch.finfo(square.dtype).tiny)
    cosine = overlap / (energy * square).sqrt()
    exponent = 1.0 if project else (FEW / square).clamp_(max=1.0)
    return (energy / square).sqrt() * cosine.clamp_(min=0.0) ** exponent


def _multiply(tall: Tensor, factor: Tensor) -> None:
    """Compute ``tall @ factor`` in place, and keep the zeros of pruned weights."""
    for rows in torch.split(tall, max(1, _TILE // len(factor))):
        # The product gets the memory layout of the rows.
        product = matmul(rows, factor) if rows.stride(1) == 1 else matmul(factor.T, rows.T).T
        # The rows first become a mask of their non-zero elements, which needs no further memory.
        rows.sign_().abs_().mul_(product)

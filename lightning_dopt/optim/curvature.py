"""The largest eigenvalue of a Hessian."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from lightning_dopt._utils.products import matmul
from lightning_dopt.compress.base import join, split

_SEED = 0x6E4D


def largest_curvature(loss: Tensor, parameters: Sequence[Tensor], iterations: int = 15) -> float:
    """Largest eigenvalue of the Hessian of a loss, by Lanczos iterations with Hessian-vector products.

    The graph of the loss stays, and nothing is added to ``grad``.

    Raises:
        RuntimeError: an operation of the model cannot be differentiated twice.
    """
    one = torch.ones_like(loss, requires_grad=True)
    found = torch.autograd.grad(loss, list(parameters), one, create_graph=True, allow_unused=True)
    used = [(p, g) for p, g in zip(parameters, found, strict=True) if g is not None]
    if not used:
        return 0.0
    points, gradients = [p for p, _ in used], [g for _, g in used]
    _check_graph(one, gradients)

    def times(vector: Tensor) -> Tensor:
        pieces = [part.to(g) for part, g in zip(split(vector, points), gradients, strict=True)]
        products = torch.autograd.grad(gradients, points, pieces, retain_graph=True, allow_unused=True)
        return join([torch.zeros_like(p) if h is None else h for p, h in zip(points, products, strict=True)]).float()

    generator = torch.Generator().manual_seed(_SEED)
    size = sum(p.numel() for p in points)
    now = torch.randn(size, generator=generator).to(points[0].device)
    now = now / now.norm()
    before, diagonal, off_diagonal = torch.zeros_like(now), [], [0.0]
    for _ in range(min(iterations, size)):
        product = times(now) - off_diagonal[-1] * before
        diagonal.append(float(matmul(product, now)))
        product -= diagonal[-1] * now
        off_diagonal.append(float(product.norm()))
        if off_diagonal[-1] <= 1e-6 * max(map(abs, [*diagonal, *off_diagonal[:-1]])):
            break
        before, now = now, product / off_diagonal[-1]
    off = torch.tensor(off_diagonal[1 : len(diagonal)], dtype=torch.float64)
    tridiagonal = torch.diag(torch.tensor(diagonal, dtype=torch.float64)) + torch.diag(off, 1) + torch.diag(off, -1)
    return float(torch.linalg.eigvalsh(tridiagonal)[-1])


def _check_graph(one: Tensor, gradients: Sequence[Tensor]) -> None:
    """Check that gradients can be differentiated; autograd takes those of functions with one derivative for constants.

    Args:
        one: The gradient of the loss, with which gradients grow linearly: the derivative of ``|g|^2 / 2`` must be ``|g|^2``.
        gradients: Those of the parameters.

    Raises:
        RuntimeError: some cannot.
    """
    own = [g.detach() for g in gradients]
    (found,) = torch.autograd.grad(gradients, one, own, retain_graph=True, allow_unused=True)
    energy = sum(float(g.float().square().sum()) for g in own)
    if abs((0.0 if found is None else float(found.sum())) - energy) > 0.01 * energy:
        raise RuntimeError("an operation of the model has no second derivative")

"""Orthonormal columns for many thin matrices at once. On a GPU, torch's QR launches kernels for each matrix of a batch."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from lightning_dopt._utils.products import matmul
from lightning_dopt.flat.stacks import at_once

_MATRICES_PER_COLUMN = 6
"""Reflecting one column of all matrices takes as many launches as torch's QR of so many matrices."""


def orthonormal_each(batches: Sequence[Tensor]) -> list[Tensor]:
    """Return the ``Q`` of a QR decomposition for batches of tall matrices, which may differ in their rows.

    The diagonal of ``R`` is not negative. Torch leaves these signs to the device, and ranks with other signs would cancel in a sum.
    """
    columns = batches[0].shape[2]
    counts = [len(batch) for batch in batches]
    rows = max(batch.shape[1] for batch in batches)
    fits = sum(counts) * rows * columns <= at_once(batches[0].device)
    pays = sum(counts) > _MATRICES_PER_COLUMN * columns
    if not (fits and pays and all(batch.shape[2] == columns for batch in batches)):
        return _one_by_one(batches)
    # Rows of zeros change no reflection. In float64, no square of a float32 overflows or vanishes.
    padded = batches[0].new_zeros(sum(counts), rows, columns, dtype=torch.float64)
    for part, batch in zip(torch.split(padded, counts), batches, strict=True):
        part[:, : batch.shape[1]] = batch
    q = _reflected(padded).to(batches[0].dtype)
    return [part[:, : batch.shape[1]] for part, batch in zip(torch.split(q, counts), batches, strict=True)]


def _one_by_one(batches: Sequence[Tensor]) -> list[Tensor]:
    """Return ``Q`` by torch's decomposition. Batches with equal columns get their signs together, which saves launches."""
    found = [torch.linalg.qr(batch) for batch in batches]
    for columns in {q.shape[2] for q, _ in found}:
        alike = [(q, r) for q, r in found if q.shape[2] == columns]
        diagonals = torch.cat([r.diagonal(dim1=1, dim2=2) for _, r in alike])
        signs = torch.ones_like(diagonals).copysign_(diagonals)
        for (q, _), own in zip(alike, torch.split(signs, [len(q) for q, _ in alike]), strict=True):
            q.mul_(own[:, None])
    return [q for q, _ in found]


def _reflected(matrices: Tensor) -> Tensor:
    """Return ``Q`` by Householder reflections. It overwrites the matrices."""
    columns = matrices.shape[2]
    for k in range(columns):
        normal = matrices[:, k:, k : k + 1]
        first = normal[:, :1]
        first += _length(normal).copysign(first)
        # A column of zeros stays zero, and reflects nothing.
        normal /= _length(normal).clamp_(min=torch.finfo(normal.dtype).tiny)
        if k + 1 < columns:
            _reflect(matrices[:, k:, k + 1 :], normal)
    # A reflection takes its column to the side opposite to the first element of its normal.
    identity = torch.eye(*matrices.shape[1:], dtype=matrices.dtype, device=matrices.device)
    q = identity.copysign(-matrices.diagonal(dim1=1, dim2=2)[:, None])
    for k in reversed(range(columns)):
        _reflect(q[:, k:], matrices[:, k:, k : k + 1])
    return q


def _length(vectors: Tensor) -> Tensor:
    lengths: Tensor = torch.linalg.vector_norm(vectors, dim=1, keepdim=True)
    return lengths


def _reflect(matrices: Tensor, normal: Tensor) -> None:
    matrices.sub_(matmul(normal, matmul(normal.mT, matrices)), alpha=2.0)

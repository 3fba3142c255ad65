"""Matrix products that keep the precision of their operands, whatever the user has chosen for the model.

``set_float32_matmul_precision`` and ``allow_tf32`` let torch round the operands of a float32 product. These switches belong to
the whole process, and rounds run in threads while the model trains. So they are only read here, and never set.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

_TF32_BITS = -(1 << 13)
"""The mask of the sign, the exponent, and the ten leading bits of the mantissa of a float32."""


def is_rounded(operand: Tensor) -> bool:
    """Return whether a global switch lets torch multiply a tensor with fewer bits than it has."""
    if operand.dtype != torch.float32 or operand.device.type in ("meta", "mps"):
        return False
    backend: Any = torch.backends.mkldnn if operand.is_cpu else torch.backends.cuda
    precision = getattr(getattr(backend, "matmul", None), "fp32_precision", None)
    if precision is None:  # an earlier torch, with one switch for all devices
        return torch.get_float32_matmul_precision() != "highest"
    return precision not in ("none", "ieee")


def matmul(left: Tensor, right: Tensor, out: Tensor | None = None, rough: bool = False) -> Tensor:
    """Return ``left @ right``, without autocast. Only ``rough`` allows rounded operands, for results that are sent in four bits."""
    kind = left.device.type
    if torch.amp.is_autocast_available(kind) and torch.is_autocast_enabled(kind):
        with torch.autocast(kind, enabled=False):
            return matmul(left, right, out, rough)
    if rough or not is_rounded(left):
        return torch.matmul(left, right, out=out)
    if _has_thin_factors(left, right):
        return torch.matmul(*_side_by_side(left, right), out=out)
    product = _in_float64(left, right) if left.is_cpu else _in_parts(left, right)
    return product if out is None else out.copy_(product)


def add_matmul(result: Tensor, left: Tensor, right: Tensor, beta: float = 1.0, alpha: float = 1.0) -> Tensor:
    """Set ``result`` to ``beta * result + alpha * left @ right`` and return it, for matrices or batches of them."""
    if is_rounded(left):
        if not _has_thin_factors(left, right):
            return result.mul_(beta).add_(matmul(left, right), alpha=alpha)
        left, right = _side_by_side(left, right)
    # Autocast leaves operations in place alone.
    add = result.addmm_ if result.dim() == 2 else result.baddbmm_
    return add(left, right, beta=beta, alpha=alpha)


def _in_float64(left: Tensor, right: Tensor) -> Tensor:
    return (left.double() @ right.double()).float()


def _in_parts(left: Tensor, right: Tensor) -> Tensor:
    """Add three products in TF32, which keep about 21 bits. Most GPUs have far fewer units for float64."""
    left_high = _leading_bits(left)
    right_high = _leading_bits(right)
    product = (left - left_high) @ right_high
    product += left_high @ (right - right_high)
    return product.add_(left_high @ right_high)


def _has_thin_factors(left: Tensor, right: Tensor) -> bool:
    """Return whether a product on a GPU is so much larger than its operands that :func:`_side_by_side` pays."""
    are_matrices = min(left.dim(), right.dim()) > 1
    return not left.is_cpu and are_matrices and 3 * left.shape[-1] < min(left.shape[-2], right.shape[-1])


def _side_by_side(left: Tensor, right: Tensor) -> tuple[Tensor, Tensor]:
    """Join the operands of the three products of :func:`_in_parts`, so that their sum is written only once."""
    left_high = _leading_bits(left)
    right_high = _leading_bits(right)
    lefts = torch.cat([left - left_high, left_high, left_high], -1)
    return lefts, torch.cat([right_high, right - right_high, right_high], -2)


def _leading_bits(tensor: Tensor) -> Tensor:
    return (tensor.view(torch.int32) & _TF32_BITS).view(torch.float32)

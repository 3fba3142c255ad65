"""Gradients and parameters that are not finite: found without making an accelerator wait, and said in one line."""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from lightning_dopt.flat.slots import real

FINITE = torch.zeros((), dtype=torch.bool, device="cpu")
"""The flag of a bucket that is finite, in the memory of the host."""
_LARGEST = torch.finfo(torch.float32).max


def is_finite(value: Tensor) -> bool:
    """Whether all elements are finite numbers. One pass: a sum is not finite if an element is not; if it is too large, another."""
    return math.isfinite(float(value.sum())) or bool(value.isfinite().all())


def any_nonfinite(gradients: Sequence[Tensor | None]) -> Tensor:
    """Whether the sum of a gradient is not finite, as one flag on the device of the first."""
    sums = []
    for g in gradients:
        if g is not None:
            values = real(g if g.layout == torch.strided else g.coalesce().values())
            # A sum in float16 would overflow for finite gradients.
            sums.append(values.sum(dtype=torch.promote_types(values.dtype, torch.float32)))
    if all(s.is_cpu and abs(s.item()) <= _LARGEST for s in sums):
        return FINITE
    return ~torch.stack([s.to(sums[0].device, torch.float32) for s in sums]).isfinite().all()


def silence(gradients: Sequence[Tensor | None], bad: Tensor) -> None:
    """Make gradients zero if ``bad`` is set."""
    for g in gradients:
        if g is not None:
            # Not a product with zero, which would keep NaN.
            (g if g.layout == torch.strided else g._values()).masked_fill_(bad.to(g.device) > 0, 0.0)


def silence_bucket(flat: Tensor) -> Tensor:
    """Whether the sum of a bucket is not finite; then the bucket becomes zeros. Where there is a device, without waiting for it."""
    total = flat.sum(dtype=torch.promote_types(flat.dtype, torch.float32))
    if total.is_cpu and math.isfinite(float(total)):
        return FINITE
    bad = total.isfinite().logical_not_()
    flat.masked_fill_(bad, 0.0)
    return bad


def named(flags: Sequence[float]) -> str:
    """The ranks with a flag, as text; empty if there are none."""
    return ", ".join(str(rank) for rank, bad in enumerate(flags) if bad)


def refuse(where: str, parameters: str, flags: Sequence[float]) -> None:
    """End the run if a rank has reported gradients that are not finite.

    Args:
        where: Step and sync.
        parameters: Description of the state of the parameters, for the message.
        flags: One for each rank.

    Raises:
        FloatingPointError: a flag is set.
    """
    ranks = named(flags)
    if ranks:
        raise FloatingPointError(
            f"{where}: the gradients of rank(s) {ranks} are not finite; parameters are {parameters}, memories finite. "
            "Plan(on_nonfinite='skip') continues without such steps"
        )

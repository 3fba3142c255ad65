"""Finds and reports gradients and parameters that are not finite, without waiting for an accelerator."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_dopt._utils import later
from lightning_dopt.flat.slots import real

FINITE = torch.zeros((), dtype=torch.bool, device="cpu")
"""The flag of a bucket that is finite, in the memory of the host."""
_LARGEST = torch.finfo(torch.float32).max


def is_finite(value: Tensor) -> bool:
    """Return whether all elements are finite."""
    # A finite sum proves it in one pass. The second pass is needed because finite elements can overflow in the sum.
    return math.isfinite(float(value.sum())) or bool(all_finite(value))


def all_finite(value: Tensor) -> Tensor:
    """Return whether all elements are finite, as a flag on their device. It takes one pass and no copy."""
    if not value.numel():
        return value.new_ones((), dtype=torch.bool)
    # The extremes keep NaN, and cannot overflow. For a sum in float64, CUDA would first convert the whole tensor.
    return torch.stack(torch.aminmax(value)).isfinite().all()


def any_nonfinite(gradients: Sequence[Tensor | None]) -> Tensor:
    """Whether the sum of a gradient is not finite, as one flag on the device of the first."""
    sums = []
    for gradient in gradients:
        if gradient is None:
            continue
        if gradient.layout != torch.strided:
            gradient = gradient.coalesce().values()
        values = real(gradient)
        # A sum in float16 would overflow for finite gradients.
        sums.append(values.sum(dtype=torch.promote_types(values.dtype, torch.float32)))
    if all(s.is_cpu and abs(s.item()) <= _LARGEST for s in sums):
        return FINITE
    return ~torch.stack([s.to(sums[0].device, torch.float32) for s in sums]).isfinite().all()


def silence(gradients: Sequence[Tensor | None], bad: Tensor) -> None:
    """Make gradients zero if ``bad`` is set."""
    # Reading the flag would wait for an accelerator.
    if bad.is_cpu and not bad:
        return
    for gradient in gradients:
        if gradient is None:
            continue
        if gradient.layout != torch.strided:
            gradient = gradient._values()
        # A product with zero would keep NaN.
        gradient.masked_fill_(bad.to(gradient.device) > 0, 0.0)


def silence_bucket(flat: Tensor) -> Tensor:
    """Fill a bucket with zeros if its sum is not finite, and return that as a flag. It does not wait for an accelerator."""
    total = flat.sum(dtype=torch.promote_types(flat.dtype, torch.float32))
    if total.is_cpu and math.isfinite(float(total)):
        return FINITE
    # Only zero times a finite number is a number. This takes fewer launches than isfinite.
    bad = total.mul_(0).isnan()
    flat.masked_fill_(bad, 0.0)
    return bad


def named(flags: Sequence[float]) -> str:
    """The ranks with a flag, as text; empty if there are none."""
    return ", ".join(str(rank) for rank, bad in enumerate(flags) if bad)


def refuse(where: str, parameters: str, advice: str, flags: Sequence[float]) -> None:
    """End the run if a rank has reported gradients that are not finite.

    Args:
        where: Step and sync.
        parameters: Description of the state of the parameters, for the message.
        advice: How to continue without such steps.
        flags: One for each rank.

    Raises:
        FloatingPointError: a flag is set.
    """
    ranks = named(flags)
    if ranks:
        raise FloatingPointError(
            f"{where}: the gradients of rank(s) {ranks} are not finite; parameters are {parameters}, memories finite. {advice}"
        )


class UsersGuard:
    """Lets the user's code see that the gradients of a rank were not finite, as DDP does. Only a step along them is refused."""

    def __init__(self) -> None:
        self._may_exist: bool | None = None
        """Whether code of the user's runs between the exchange and the update; ``None`` if no driver has said so."""
        self._shown: dict[int, tuple[str, Tensor, list[Tensor]]] = {}
        """For each group of gradients, the place of a step, the flags of its ranks, and the parameters that show them."""

    def expect(self, may_exist: bool | None) -> None:
        """Note whether code of the user's runs between the next exchange and its update."""
        self._may_exist = may_exist

    @property
    def advice(self) -> str:
        """What to do instead. Most strategies have no option for it."""
        if self._may_exist is None:
            return "Plan(on_nonfinite='skip') continues without such steps"
        return "To skip such steps, clear the gradients before the update, as in on_before_optimizer_step"

    def comes_first(self, flags: Tensor) -> bool:
        """Return whether :meth:`show` takes the place of an immediate refusal."""
        return self._may_exist is not None and (self._may_exist or flags.is_cpu)

    def begin(self, group: int) -> None:
        """Begin the exchange of a group of gradients."""
        self._shown.pop(group, None)

    def show(self, group: int, where: str, flags: Tensor, parameters: Sequence[Tensor]) -> None:
        """Put NaN into the mean gradients if a flag is set. An accelerator is not asked, and spoils only the smallest one."""
        gradients = {p: p.grad for p in parameters if p.grad is not None}
        if not gradients or (flags.is_cpu and not flags.any()):
            return
        shown = list(gradients) if flags.is_cpu else [min(gradients, key=Tensor.numel)]
        factor = torch.where(flags.any(), math.nan, 1.0)
        for parameter in shown:
            gradients[parameter].mul_(factor.to(parameter.device))
        self._shown[group] = (where, flags, shown)

    def before_update(self, optimizer: Optimizer) -> None:
        """Refuse the update of an optimizer if the user's code has left the NaN in its gradients.

        Raises:
            FloatingPointError: it has; on an accelerator the error comes in a later step.
        """
        for where, flags, shown in self._shown.values():
            held = {p for group in optimizer.param_groups for p in group["params"]}
            bad = any_nonfinite([p.grad for p in shown if p in held])
            if bad is not FINITE:
                fate = "as before the step" if flags.is_cpu else "spoiled"
                later.read(flags * bad.to(flags.device), partial(refuse, where, fate, self.advice))

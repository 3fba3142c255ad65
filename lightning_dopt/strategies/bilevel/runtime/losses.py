"""The two losses of one rank at one step, and their first derivatives."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import torch
from torch import Tensor

from lightning_dopt._utils.patch import kept_values
from lightning_dopt._utils.random import forked_random, random_state, set_random_state
from lightning_dopt.compress._precision import StepPrecision
from lightning_dopt.errors import RefusalError

Loss = Callable[[], Tensor]
Tensors = list[Tensor]


class Losses:
    """An upper loss ``F(x, y)`` and a lower loss ``G(x, y)`` of one rank, on the batches of one step.

    ``G`` is evaluated several times in a step, always with the random numbers of the first evaluation, so that dropout is the
    same at all compared points. Only the first evaluation of ``G`` updates buffers (running statistics); they
    are restored after all others.

    Args:
        lower_loss: Evaluates ``G`` at the current values of the parameters.
        upper_loss: Evaluates ``F`` there.
        lower: ``y`` by name; leaves that require gradients.
        upper: ``x`` by name.
        buffers: Tensors that an evaluation may change.
    """

    def __init__(
        self,
        lower_loss: Loss,
        upper_loss: Loss,
        lower: Mapping[str, Tensor],
        upper: Mapping[str, Tensor],
        buffers: Sequence[Tensor] = (),
    ) -> None:
        self._lower_loss, self._upper_loss = lower_loss, upper_loss
        self.lower, self.upper = list(lower.values()), list(upper.values())
        self.buffers = list(buffers)
        self.values: dict[str, Tensor] = {}
        """The first values of both losses in this step, ``"lower"`` and ``"upper"``."""
        self._random: list[Tensor] | None = None
        self._device = self.lower[0].device
        self._precision = StepPrecision(self._device)  # the engine evaluates the losses, and turns autocast off

    def _evaluate(self, name: str, loss: Loss) -> Tensor:
        with self._precision.restored():
            return _checked(name, loss())

    def lower_value(self) -> Tensor:
        """``G`` with its graph.

        Raises:
            ValueError: it is not a scalar, or does not depend on trainable parameters.
        """
        if self._random is None:
            self._random = random_state(self._device)
            value = self._evaluate("lower_loss", self._lower_loss)
        else:
            with forked_random(self._device), kept_values(self.buffers):
                set_random_state(self._random, self._device)
                value = self._evaluate("lower_loss", self._lower_loss)
        self.values.setdefault("lower", value.detach())
        return value

    def lower_gradient(self) -> Tensors:
        """``grad_y G``.

        Raises:
            ValueError: ``G`` does not depend on ``y``.
        """
        with torch.enable_grad():
            return filled(torch.autograd.grad(self.lower_value(), self.lower, allow_unused=True), self.lower, "lower")

    def upper_gradients(self) -> tuple[Tensors, Tensors]:
        """``grad_x F`` and ``grad_y F``; either may be zero.

        Raises:
            ValueError: ``F`` is not a scalar, or depends on neither.
        """
        with torch.enable_grad(), kept_values(self.buffers):
            value = self._evaluate("upper_loss", self._upper_loss)
            self.values.setdefault("upper", value.detach())
            found = torch.autograd.grad(value, [*self.upper, *self.lower], allow_unused=True)
        both = filled(found, [*self.upper, *self.lower])
        return both[: len(self.upper)], both[len(self.upper) :]


def filled(gradients: Sequence[Tensor | None], tensors: Sequence[Tensor], level: str = "") -> Tensors:
    """Replace missing gradients by zeros.

    Raises:
        ValueError: with ``level``, if all gradients are missing.
    """
    if level and all(g is None for g in gradients):
        raise RefusalError(f"{level}_loss depends on no {level} parameter, so there is nothing to minimise")
    return [torch.zeros_like(t) if g is None else g.detach() for g, t in zip(gradients, tensors, strict=True)]


def _checked(name: str, value: Tensor) -> Tensor:
    if not isinstance(value, Tensor) or value.numel() != 1:
        what = f"shape {tuple(value.shape)}" if isinstance(value, Tensor) else repr(value)
        raise RefusalError(f"{name}: must return a tensor with one element, got {what}")
    if not value.requires_grad:
        raise RefusalError(f"{name}: its value depends on no trainable parameter, or was computed without gradients")
    return value.reshape(())

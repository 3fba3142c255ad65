"""A backward pass that can deliver nothing but the private gradients."""

from __future__ import annotations

from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge

from lightning_dopt.errors import RefusalError
from lightning_dopt.privacy.per_sample import Named


class Backward:
    """Guards the trained parameters during one batch: each accepts one gradient, and only the one that :meth:`loss` has.

    The check runs before a gradient is added to ``Parameter.grad``, so before any hook of a strategy could send it.

    Args:
        module: The module.
    """

    def __init__(self, module: nn.Module) -> None:
        self._parameters = {name: p for name, p in module.named_parameters() if p.requires_grad}
        self._expected: Named = {}
        self._nodes = {name: get_gradient_edge(p).node for name, p in self._parameters.items()}  # hooks end with them
        self._handles = [node.register_prehook(partial(self._accept, name)) for name, node in self._nodes.items()]

    def loss(self, value: Tensor, gradients: Named) -> Tensor:
        """Return a loss with this value and these gradients, which is connected to no sample."""
        self._expected = {name: gradients[name].to(p.dtype) for name, p in self._parameters.items()}
        return _Given.apply(value.detach(), list(self._expected.values()), *self._parameters.values())

    def _accept(self, name: str, arriving: tuple[Tensor | None, ...]) -> None:
        expected, (gradient,) = self._expected.pop(name, None), arriving
        if expected is None or gradient is None or not _equal(gradient, expected):
            raise RefusalError(
                f"DifferentialPrivacy: a gradient without clipping and noise reaches {name!r}; return the whole loss from "
                "training_step, and change gradients in on_before_optimizer_step"
            )

    def close(self) -> None:
        """Remove the hooks."""
        for handle in self._handles:
            handle.remove()


def _equal(one: Tensor, other: Tensor) -> bool:
    return one.data_ptr() == other.data_ptr() or torch.equal(one, other)


class _Given(torch.autograd.Function):
    """A value with given gradients. They include the mean over accumulated batches, so Lightning's factor is ignored."""

    @staticmethod
    def forward(context: Any, value: Tensor, gradients: list[Tensor], *parameters: Tensor) -> Tensor:
        context.gradients = gradients
        return value.clone()

    @staticmethod
    def backward(context: Any, *_: Tensor) -> tuple[Tensor | None, ...]:
        return None, None, *context.gradients

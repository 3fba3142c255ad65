"""The rule of ``pooled``: one step for the mean gradient of all replicas' batches in a round.

With different data, the replicas' gradients nearly cancel. So all that is not linear comes after their mean::

    velocity  = momentum * velocity + (1 - momentum) * mean
    direction = momentum * velocity + (1 - momentum) * mean
    matrices -= min(size, bound / sqrt(columns)) * orthogonalized(direction)      as in Muon
    the rest -= 2 * size * direction / sqrt(second moment of the mean)            as in Adam

``size`` is the learning rate times the square root of the round's length.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer
from typing_extensions import override

from lightning_dopt._utils.checks import check_float
from lightning_dopt._utils.products import matmul
from lightning_dopt.errors import RefusalError
from lightning_dopt.outer.newton_schulz import COEFFICIENTS
from lightning_dopt.outer.optimizers import Outer

LONGEST_ROUND = 16
"""Steps of a round beyond which the run has too few updates, so that ``slow_link`` is usually better."""
_ITERATIONS = 5
_SECOND_MOMENTUM = 0.9
_ADAM_GAIN = 2.0
_VANISHED = 1e-3
"""A mean below this share of the velocity is what error feedback still sends for a tensor that has no gradient."""


class TensorStep(NamedTuple):
    """The settings of one tensor's step in one round. They follow the user's optimizer."""

    size: float = 0.0
    decay: float = 0.0
    by_element: bool = False
    """Whether it takes Adam's step even if it is a matrix, as embedding tables and their heads do."""


class Pooled(Outer):
    """Takes the place of the inner optimizer: replicas send mean gradients, and Muon and Adam step along their mean.

    Args:
        lr: The peak learning rate, in the units of Adam. The schedule and the proportions of the optimizer's groups still apply.
            ``None`` takes the optimizer's own, which must then be Adam or a variant of it.
        momentum: Nesterov momentum per round, in [0, 1).
        bound: The largest norm of the step of a matrix's row.

    Raises:
        ValueError: an option out of range.

    Source: Woodworth et al., "Minibatch vs Local SGD for Heterogeneous Distributed Learning", arXiv 2006.04735.
    """

    sharded = False

    def __init__(self, lr: float | None = None, momentum: float = 0.6, bound: float = 0.8) -> None:
        self.lr = None if lr is None else check_float("Pooled", "lr", lr, 0.0, open_low=True)
        self.momentum = check_float("Pooled", "momentum", momentum, 0.0, 1.0, open_high=True)
        self.bound = check_float("Pooled", "bound", bound, 0.0, open_low=True)

    @override
    def build(self, anchors: list[Tensor]) -> Optimizer:
        return _PooledOptimizer(anchors, {"momentum": self.momentum, "bound": self.bound})


def prepare(optimizer: Optimizer | None, steps: Iterable[TensorStep]) -> None:
    """Give an optimizer of :class:`Pooled` the settings of its next step. They are a part of its state until then."""
    assert optimizer is not None
    optimizer.param_groups[0]["steps"] = [list(step) for step in steps]


def long_rounds_warning(steps: int) -> str | None:
    """Return a line if the link forces rounds that are too long for this rule."""
    if steps <= LONGEST_ROUND:
        return None
    return (
        f"the link forces rounds of {steps} steps, and pooled updates the model only once in each; train fewer weights "
        f'(LoRA), send less with PooledStrategy({max(steps // 3, 8)}, bits=1), or compare with strategy="slow_link"'
    )


class _PooledOptimizer(Optimizer):
    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        (group,) = self.param_groups
        steps: Sequence[Any] | None = group.pop("steps", None)
        if steps is None:
            raise RefusalError('outer=Pooled(): this strategy sends no gradients to it; use strategy="pooled"')
        for anchor, step in zip(group["params"], steps, strict=True):
            self._move(anchor, TensorStep(*step), group["momentum"], group["bound"])

    def _move(self, anchor: Tensor, step: TensorStep, momentum: float, bound: float) -> None:
        mean = anchor.grad
        assert mean is not None
        state = self.state[anchor]
        rounds = state["rounds"] = state.get("rounds", 0) + 1
        velocity = _moment(state, "momentum_buffer", mean).lerp_(mean, 1 - momentum)
        direction = mean.lerp(velocity, momentum)
        is_matrix = mean.dim() > 1 and 1 < len(mean) < mean.numel()
        if is_matrix and not step.by_element:
            update = _orthogonalized(direction).mul_(min(step.size, bound / math.sqrt(mean[0].numel())))
        else:
            second = _moment(state, "second_moment", mean).lerp_(mean.square(), 1 - _SECOND_MOMENTUM)
            scale = second.div(1 - _SECOND_MOMENTUM**rounds).sqrt_().add_(1e-8)
            # A compact snapshot rounds the velocity, which must not exceed the bound that exact moments have.
            update = (
                direction.div_(scale).clamp_(-4.0, 4.0).mul_(_ADAM_GAIN * step.size / (1 - momentum ** (rounds + 1)))
            )
        has_gradient = mean.norm() > _VANISHED * velocity.norm()
        anchor.sub_(update.add_(anchor, alpha=step.decay).mul_(has_gradient))


def _moment(state: dict[str, Any], name: str, like: Tensor) -> Tensor:
    if name not in state:
        state[name] = torch.zeros_like(like)
    moment: Tensor = state[name]
    return moment


def _orthogonalized(tensor: Tensor) -> Tensor:
    """Return a tensor with about equal singular values, and with elements of about size 1."""
    matrix = tensor.flatten(1)
    if matrix.shape[0] > matrix.shape[1]:
        return _orthogonalized(matrix.T).T.reshape(tensor.shape)
    linear, cubic, quintic = COEFFICIENTS
    matrix = matrix / (matrix.norm() + 1e-20)
    for _ in range(_ITERATIONS):
        gram = matmul(matrix, matrix.T)
        polynomial = matmul(gram, gram).mul_(quintic).add_(gram, alpha=cubic)
        polynomial.diagonal().add_(linear)
        matrix = matmul(polynomial, matrix)
    return matrix.mul_(math.sqrt(matrix.shape[1])).reshape(tensor.shape)

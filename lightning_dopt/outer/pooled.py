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
from collections.abc import Hashable, Iterable, Sequence
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor
from torch.optim import Optimizer
from typing_extensions import override

from lightning_dopt._utils.checks import check_float
from lightning_dopt._utils.products import matmul
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat import stacks
from lightning_dopt.outer.newton_schulz import COEFFICIENTS
from lightning_dopt.outer.optimizers import Outer

LONGEST_ROUND = 16
"""Steps of a round beyond which the run has too few updates, so that ``slow_link`` is usually better."""
FEWEST_UPDATES = 32
"""The fewest updates with which the rule has come close to DDP in ``docs/measurements/slow_links.md``."""
_ITERATIONS = 5
_SECOND_MOMENTUM = 0.9
_ADAM_GAIN = 2.0
_STACK_ON_CPU = 2**16
"""Elements of a stack on a CPU, where the sixty calls for a small matrix also take longer than their arithmetic."""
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


def few_updates_warning(steps: float, sync_every: int) -> str | None:
    """Return a line if a run of so many steps has too few rounds of this length."""
    if not 0 < steps < FEWEST_UPDATES * sync_every:
        return None
    return (
        f"pooled updates the model once in {sync_every} steps, so this run of {steps:.0f} steps has only {steps // sync_every:.0f} "
        f'updates, and may hardly learn; train for {FEWEST_UPDATES * sync_every} steps or more, or use strategy="slow_link", '
        'or "compressed_ddp" if the machines have their own classes'
    )


class _PooledOptimizer(Optimizer):
    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        (group,) = self.param_groups
        steps: Sequence[Any] | None = group.pop("steps", None)
        if steps is None:
            raise RefusalError('outer=Pooled(): this strategy sends no gradients to it; use strategy="pooled"')
        anchors = group["params"]
        settings = {anchor: TensorStep(*step) for anchor, step in zip(anchors, steps, strict=True)}
        for anchor in anchors:
            self.state[anchor]["rounds"] = self.state[anchor].get("rounds", 0) + 1

        def kind(anchor: Tensor) -> tuple[torch.Size, Hashable]:
            return anchor.shape, (settings[anchor], self.state[anchor]["rounds"], anchor.dtype, anchor.device)

        for alike in stacks.groups(anchors, kind, stacks.at_once(anchors[0].device) or _STACK_ON_CPU):
            self._move(alike, settings[alike[0]], group["momentum"], group["bound"])

    def _move(self, anchors: list[Tensor], step: TensorStep, momentum: float, bound: float) -> None:
        """Step tensors with equal shapes and settings as one stack."""
        first = anchors[0]
        rounds = self.state[first]["rounds"]
        mean = stacks.stack([cast(Tensor, anchor.grad) for anchor in anchors])
        with stacks.stacked(self._moments("momentum_buffer", anchors)) as velocity:
            velocity.lerp_(mean, 1 - momentum)
        direction = mean.lerp(velocity, momentum)
        is_matrix = first.dim() > 1 and 1 < len(first) < first.numel()
        if is_matrix and not step.by_element:
            update = _orthogonalized(direction).mul_(min(step.size, bound / math.sqrt(first[0].numel())))
        else:
            with stacks.stacked(self._moments("second_moment", anchors)) as second:
                second.lerp_(mean.square(), 1 - _SECOND_MOMENTUM)
            scale = second.div(1 - _SECOND_MOMENTUM**rounds).sqrt_().add_(1e-8)
            # A compact snapshot rounds the velocity, which must not exceed the bound that exact moments have.
            update = (
                direction.div_(scale).clamp_(-4.0, 4.0).mul_(_ADAM_GAIN * step.size / (1 - momentum ** (rounds + 1)))
            )
        has_gradient = _norms(mean) > _VANISHED * _norms(velocity)
        with stacks.stacked(anchors) as weights:
            weights.sub_(update.add_(weights, alpha=step.decay).mul_(has_gradient))

    def _moments(self, name: str, anchors: list[Tensor]) -> list[Tensor]:
        states = [self.state[anchor] for anchor in anchors]
        for state, anchor in zip(states, anchors, strict=True):
            if name not in state:
                state[name] = torch.zeros_like(anchor)
        return [state[name] for state in states]


def _norms(stack: Tensor) -> Tensor:
    """Return the norm of each tensor of a stack, in a shape that broadcasts to it."""
    if stack.dim() == 1:
        return stack.abs()
    norms: Tensor = torch.linalg.vector_norm(stack, dim=tuple(range(1, stack.dim())), keepdim=True)
    return norms


def _orthogonalized(stack: Tensor) -> Tensor:
    """Return a stack of tensors with about equal singular values, and with elements of about size 1."""
    matrices = stack.flatten(2)
    if matrices.shape[1] > matrices.shape[2]:
        return _orthogonalized(matrices.mT).mT.reshape(stack.shape)
    linear, cubic, quintic = COEFFICIENTS
    # A single matrix takes the plain product, which rounds otherwise than a batch of one.
    matrices = (matrices / (_norms(matrices) + 1e-20)).squeeze(0)
    for _ in range(_ITERATIONS):
        gram = matmul(matrices, matrices.mT)
        polynomial = matmul(gram, gram).mul_(quintic).add_(gram, alpha=cubic)
        polynomial.diagonal(dim1=-2, dim2=-1).add_(linear)
        matrices = matmul(polynomial, matrices)
    return matrices.mul_(math.sqrt(matrices.shape[-1])).reshape(stack.shape)

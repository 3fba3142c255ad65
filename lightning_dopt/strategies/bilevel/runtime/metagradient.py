"""Metagradients: the exact gradient of the result of a training run, in memory that grows with the logarithm of its length."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise

import torch
from torch import Tensor
from torch.func import grad_and_value, vjp

from lightning_dopt._utils.checks import check_int
from lightning_dopt.errors import RefusalError

State = dict[str, Tensor]


def replay(
    step: Callable[[State, Tensor, int], State],
    start: State,
    meta: Tensor,
    steps: int,
    objective: Callable[[State], Tensor],
    *,
    branches: int = 2,
) -> tuple[Tensor, Tensor]:
    """Differentiate the objective after a training run by the metaparameters of its steps (REPLAY).

    The result equals that of backpropagation through the whole run, but only one step has a graph at a time. The run is cut into
    ``branches`` parts, each of these again, and so on; states that the backward sweep needs are computed again from the start of
    their part. That keeps about ``(branches - 1) log(steps) / log(branches)`` states, and repeats each step at most
    ``log(steps) / log(branches)`` times.

    Args:
        step: Returns the next state from a state, the metaparameters and the number of the step, counted from 0. It must be a pure
            function: take batches and random numbers from that number, and gradients with ``torch.func.grad``.
        start: Weights and optimizer state by name, all of floating point.
        meta: The metaparameters, such as learning rates or the weights of samples.
        steps: Number of steps.
        objective: Returns one number from the last state, such as the validation loss.
        branches: Number of parts, at least 2. More of them take more memory and less time.

    Returns:
        The objective, and its gradient by ``meta``.

    Raises:
        ValueError: an argument out of range, or a step that gives another result when it is repeated.

    Source: Engstrom et al., "Optimizing ML Training with Metagradient Descent", arXiv 2503.13751.
    """
    check_int("replay", "steps", steps, 1)
    check_int("replay", "branches", branches, 2)
    meta = meta.detach()
    gradient, value = torch.zeros_like(meta), meta.new_zeros(())

    def reverse(first: int, last: int, state: State, end: State | None, adjoint: State | None) -> State:
        """Return the gradient by the state before step ``first``, from ``adjoint``, the one by the state before ``last``."""
        nonlocal value
        if last - first == 1:
            after, pull_back = vjp(lambda s, m: step(s, m, first), state, meta)[:2]
            if end is not None:
                _check_repeated(after, end, first)
            if adjoint is None:
                adjoint, value = grad_and_value(objective)(after)
            before, part = pull_back({name: adjoint[name] for name in after})
            gradient.add_(part)
            return before
        cuts = sorted({first + (last - first) * k // branches for k in range(branches + 1)})
        states = [state]
        for begin, stop in pairwise(cuts[:-1]):
            for number in range(begin, stop):
                state = step(state, meta, number)
            states.append(state)
        for begin, stop in reversed(list(pairwise(cuts))):
            state = states.pop()
            adjoint, end = reverse(begin, stop, state, end, adjoint), state
        assert adjoint is not None
        return adjoint

    with torch.no_grad():  # torch.func differentiates within it
        reverse(0, steps, {name: tensor.detach() for name, tensor in start.items()}, None, None)
    return value, gradient


def _check_repeated(again: State, before: State, number: int) -> None:
    """Refuse a step that is not repeatable, which would give the gradient of no run. Rounding may differ under a transform."""
    for name, tensor in before.items():
        if (again[name] - tensor).norm() > torch.finfo(tensor.dtype).eps ** 0.5 * tensor.norm():
            raise RefusalError(
                f"replay(step=...): gives another {name!r} when step {number} is repeated; seed its batches and dropout by the "
                "number of the step"
            )

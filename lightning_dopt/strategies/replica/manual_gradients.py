"""Average gradients when ``manual_backward`` returns, as DDP does, although no optimizer may ever step along them.

A module may add to such a mean, clip it, or discard it. So an exchange counts only once its optimizer steps. If the gradients are
discarded instead, the error memory returns to what it was. So a spike leaves no trace, and nor does the gradient that a generator's
loss gives the discriminator.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor

from lightning_dopt.comm.host import upload
from lightning_dopt.strategies.base.driver import LoopDriver


class Witness:
    """One gradient, which shows whether the user's code has cleared or changed those of an optimizer."""

    def __init__(self, parameter: Tensor | None = None) -> None:
        self._parameter = parameter
        self._gradient = None if parameter is None else parameter.grad
        self._version = -1 if self._gradient is None else self._gradient._version

    @classmethod
    def among(cls, parameters: Sequence[Tensor]) -> Witness:
        """Take the first gradient that exists."""
        return cls(next((parameter for parameter in parameters if parameter.grad is not None), None))

    @property
    def is_in_place(self) -> bool:
        """Whether its parameter still has this tensor. Clipping leaves it there."""
        return self._parameter is not None and self._gradient is not None and self._parameter.grad is self._gradient

    @property
    def is_unchanged(self) -> bool:
        """Whether it also has the same values."""
        return self._gradient is not None and self.is_in_place and self._gradient._version == self._version


class _Group:
    """The gradients of one optimizer."""

    def __init__(self, parameters: list[Tensor]) -> None:
        self.parameters = parameters
        self.witness = Witness()
        self.is_reached = False
        """Whether the present backward pass has added to them."""
        self.is_mean = False
        self.is_used_up = False
        """Whether the optimizer has stepped along them, and they have not been cleared since."""
        self.was_sent = False
        """Whether they have been exchanged since the last step."""

    def note_gradient(self, parameter: Tensor) -> None:
        self.witness = Witness(parameter)
        self.is_reached = True
        self.is_mean = False


class ManualGradients:
    """Follows the gradients of each optimizer from a backward pass to its step.

    Args:
        driver: Has an engine that can average gradients early.
        hooks: Takes the hooks on the parameters.
    """

    def __init__(self, driver: LoopDriver, hooks: ExitStack) -> None:
        self._driver = driver
        self._half = driver.engine.half
        parameters = driver.engine.parameters
        self._groups = [_Group([parameters[name] for name in names]) for names in driver.engine.groups]
        for group in self._groups:
            parameter: Any
            for parameter in group.parameters:
                hooks.enter_context(parameter.register_post_accumulate_grad_hook(group.note_gradient))

    def before_backward(self) -> None:
        """Look at what the module has done to its gradients since the last pass."""
        for index, group in enumerate(self._groups):
            group.is_reached = False
            if not group.witness.is_unchanged:
                group.is_used_up = False
                self._discard(index)

    def _discard(self, index: int) -> None:
        group = self._groups[index]
        if group.was_sent:
            self._half.undo_early(index)
        group.was_sent = False
        group.is_mean = False

    def after_backward(self, is_blocked: bool) -> None:
        """Average the gradients that this pass has added to, unless the module blocks that. Collective."""
        if is_blocked:
            # The pass may have reached an optimizer on another rank only.
            for group in self._groups:
                group.is_mean = False
            return
        for index in self._reached():
            group = self._groups[index]
            if not group.was_sent:
                self._half.keep_for_undo(index)
            group.was_sent = True
            group.is_mean = self._driver.average_early(index)
            group.witness = Witness.among(group.parameters)

    def _reached(self) -> list[int]:
        """Return the optimizers with new gradients on any rank. What is added to used gradients will be cleared."""
        if len(self._groups) == 1:
            return [0]
        engine = self._driver.engine
        own = [group.is_reached and not group.is_used_up for group in self._groups]
        flags = upload(own, torch.uint8, self._half.device)
        reached = engine.run(self._half.on_any_rank(flags)).tolist()
        return [index for index, is_reached in enumerate(reached) if is_reached]

    def take_mean(self, index: int) -> bool:
        """Before the step of an optimizer, return whether its gradients need no further exchange."""
        group = self._groups[index]
        if not group.witness.is_in_place:
            # The module has assigned gradients of its own.
            self._discard(index)
        return group.is_mean

    def stepped(self, index: int) -> None:
        """Note the step of an optimizer."""
        group = self._groups[index]
        group.witness = Witness.among(group.parameters)
        group.is_used_up = True
        group.was_sent = False
        group.is_mean = False

"""Detect changes of a module by the user's code between optimizer steps: written weights, frozen or replaced layers."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from lightning_dopt.engine import Engine
from lightning_dopt.engine.equal import digests
from lightning_dopt.strategies.replica.samples import lane_sample

LARGE = 10.0
"""Smaller changes than this multiple of the last optimizer step count as part of training, such as clipping of weights."""


class Changes:
    """Detects changes of the module on this rank. Checks in every step wait neither for a device nor for other ranks.

    Args:
        module: The module.
        engine: The engine of its trainable parameters.
    """

    def __init__(self, module: nn.Module, engine: Engine) -> None:
        self.module, self.engine = module, engine
        self._trained = _trainable(module)
        self._start = digests(self._everything())
        self._sample = lane_sample(engine.flat.lanes)
        self._remembers = any(runner.refers for runner in engine.runners)
        self._began: list[Any] = []
        self._ended: list[Any] = []
        self._copies = (
            0  # slots of tensors in other memory jump when they are filled, which is no change of the weights
        )
        self._moved: tuple[list[Any], list[Any]] | None = None  # the weights before and after the last step
        self._nothing = torch.zeros((), dtype=torch.bool, device=engine.flat.lanes[0].live.device)
        self._written = self._nothing

    def _everything(self) -> list[Tensor]:
        return [*self.module.parameters(), *self.module.buffers()]

    @property
    def since_start(self) -> bool:
        """Whether anything in the module has changed since this object was created."""
        return self.trained or digests(self._everything()) != self._start

    @property
    def trained(self) -> bool:
        """Whether the trainable parameters are no longer those of the engine."""
        return _trainable(self.module) != self._trained

    @property
    def written(self) -> Tensor:
        """Whether weights were written since :meth:`forget`, and the plan has state that depends on them: one boolean."""
        return self._written

    def was_written(self) -> bool:
        """Return :attr:`written`. Waits for a device only if weights were compared or written."""
        return self._written is not self._nothing and bool(self._written)

    def write(self) -> None:
        """Note that the user's code has written the weights."""
        self._written = ~self._nothing

    def forget(self) -> None:
        """Reset :attr:`written`, once all ranks have acted on it."""
        self._written, self._ended = self._nothing, []

    def begin(self) -> None:
        """Compare the weights with those after the last step. Call it before each forward pass."""
        if not self._remembers:
            return
        self._began = self._sample.take()
        comparable = self._ended and self._copies == self.engine.flat.places.copies
        if comparable and not self._sample.known_equal(self._began, self._ended):
            step = self._sample.distance(*self._moved) if self._moved is not None else 0.0
            self._written = self._written | (self._sample.distance(self._began, self._ended) > LARGE * step)

    def stepped(self) -> None:
        """Remember an optimizer's step. Call it after the step, before communication."""
        if self._remembers and self._began:
            self._ended, self._copies = self._sample.take(), self.engine.flat.places.copies
            self._moved = self._began, self._ended

    def end(self) -> None:
        """Remember the weights at the end of a step in which communication or a correction has changed them."""
        if self._remembers:
            self._ended, self._copies = self._sample.take(), self.engine.flat.places.copies


def _trainable(module: nn.Module) -> list[int]:
    """The trainable parameters, by identity. ``named_parameters`` takes ten times as long, and this is asked before every batch."""
    found = [id(p) for p in module._parameters.values() if p is not None and p.requires_grad]
    for child in module._modules.values():
        if child is not None:
            found += _trainable(child)
    return found

"""Forward passes that differ in the weights only: equal random numbers, equal buffers."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

from lightning_dopt.lightning import LightningModule
from lightning_dopt.strategies.base.two_passes import muted
from lightning_dopt.strategies.resume.rng import rng_state, set_rng_state


class Passes:
    """Repeats the training step of a batch. Only the first pass logs.

    Every pass draws the same random numbers, such as those of dropout, and finds the same buffers. BatchNorm uses its running
    statistics, which do not change.

    Args:
        module: The module.
        step: Its training step with the batch.
    """

    def __init__(self, module: LightningModule, step: Callable[[], Any]) -> None:
        self.module, self.step = module, step
        self.first: Any = None
        """The output of the first pass."""
        self.random = rng_state()
        """The random state before every pass."""
        self._count = 0

    def loss(self) -> float:
        """The loss at the present weights.

        Raises:
            ValueError: the training step returns no loss.
        """
        if self._count:
            set_rng_state(self.random)
        with torch.no_grad(), _frozen(self.module), muted(self.module) if self._count else nullcontext():
            output = self.step()
        if not self._count:
            self.first = output
        self._count += 1
        loss = output.get("loss") if isinstance(output, Mapping) else output
        if loss is None:
            raise ValueError(f"{type(self.module).__name__}.training_step: must return a loss for every batch")
        return float(loss)


@contextmanager
def _frozen(module: nn.Module) -> Iterator[None]:
    """Within the block, BatchNorm uses its running statistics; after it, all buffers are as before."""
    kept = [(buffer, buffer.detach().clone()) for buffer in module.buffers()]
    norms = [m for m in module.modules() if isinstance(m, _BatchNorm) and m.training]
    for norm in norms:
        norm.training = False
    try:
        yield
    finally:
        for norm in norms:
            norm.training = True
        with torch.no_grad():
            for buffer, before in kept:
                buffer.copy_(before)

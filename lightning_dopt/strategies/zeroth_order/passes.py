"""Forward passes that differ in the weights only: equal random numbers, equal buffers."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

from lightning_dopt._utils.patch import kept_buffers, kept_modes
from lightning_dopt.checkpoints.rng import rng_state, set_rng_state
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import LightningModule
from lightning_dopt.strategies.base.two_passes import muted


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
        self.count = 0
        self.undefined = 0
        """The number of passes with the loss NaN."""

    def loss(self) -> float:
        """The loss at the present weights; 0 in place of NaN.

        Raises:
            ValueError: the training step returns no loss.
        """
        if self.count:
            set_rng_state(self.random)
        with torch.no_grad(), _frozen(self.module), muted(self.module) if self.count else nullcontext():
            output = self.step()
        if not self.count:
            self.first = output
        self.count += 1
        loss = output.get("loss") if isinstance(output, Mapping) else output
        if loss is None:
            raise RefusalError(f"{type(self.module).__name__}.training_step: must return a loss for every batch")
        value = float(loss)
        self.undefined += math.isnan(value)
        return 0.0 if math.isnan(value) else value


@contextmanager
def _frozen(module: nn.Module) -> Iterator[None]:
    """Within the block, BatchNorm uses its running statistics; after it, all buffers are as before."""
    norms = [m for m in module.modules() if isinstance(m, _BatchNorm) and m.training]
    with kept_modes(*norms), kept_buffers(module):
        for norm in norms:
            norm.training = False
        yield

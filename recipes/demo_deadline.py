"""Gives one machine of the demo a time instead of a number of steps."""

from __future__ import annotations

import time
from typing import Any

from typing_extensions import override

from lightning_dopt.lightning import Callback, Trainer

from .llm.model import warmup_cosine


class Deadline(Callback):
    """Ends the fit of a ``ByteGPT`` after some time, and fits the decay of its learning rate into that time.

    A run that was only cut off would be an unfair baseline, since its learning rate has not decayed yet.

    Args:
        seconds: The time from the first batch on.
    """

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self._began = 0.0

    @override
    def on_train_batch_start(self, trainer: Trainer, pl_module: Any, batch: Any, batch_idx: int) -> None:
        step = trainer.global_step
        if step == 0:
            self._began = time.monotonic()
            return
        expected_steps = round(step * self.seconds / (time.monotonic() - self._began))
        factor = warmup_cosine(step, warmup_steps=pl_module.warmup_steps, max_steps=expected_steps)
        for group in trainer.optimizers[0].param_groups:
            group["lr"] = group["initial_lr"] * factor

    @override
    def on_train_batch_end(self, trainer: Trainer, pl_module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        if time.monotonic() - self._began >= self.seconds:
            trainer.should_stop = True

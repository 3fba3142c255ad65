"""Count the passes of a Trainer over its training data."""

from __future__ import annotations

import math
from typing import Any

from lightning_dopt.checkpoints import _private_loops as loops
from lightning_dopt.strategies.hosted import _private_epochs as private


class PassCounter:
    """Counts batches, and learns the length of a stream and the steps of manual optimization from them."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self.passes = 0.0
        self._stream_length = math.inf
        self.batches_of_pass = 0
        self._batches = 0
        self._steps = 0
        self.begin_pass()

    def begin_pass(self) -> None:
        """Measure the loaders, which may be new in each epoch."""
        trainer = self._trainer
        self.batches_of_pass = 0
        self._steps_of_pass = 0
        self._limited = self._length = private.batches_of_a_pass(trainer)
        self._limit = math.inf
        # Under DDP a whole number limits the batches of each rank, so further machines do not divide it.
        if isinstance(trainer.limit_train_batches, int):
            self._limit = trainer.limit_train_batches
            self._length = private.batches_without_limit(trainer)

    def count_batch(self, steps: int) -> None:
        """Count a batch with so many optimizer steps."""
        self._batches += 1
        self.batches_of_pass += 1
        self._steps += steps
        self._steps_of_pass += steps
        self.passes += 1 / self._pass_batches
        if math.isinf(self._length) and loops.exhausted(self._trainer):
            self.passes += 1 - self.batches_of_pass / self._stream_length
            self._stream_length = self.batches_of_pass

    @property
    def _pass_batches(self) -> float:
        return self._length if math.isfinite(self._length) else self._stream_length

    @property
    def has_begun(self) -> bool:
        """Whether a batch has been counted."""
        return self._batches > 0

    @property
    def is_idle(self) -> bool:
        """Whether this pass has had no optimizer step."""
        return not self._steps_of_pass

    @property
    def is_sized(self) -> bool:
        """Whether Lightning knows the number of batches."""
        return math.isfinite(self._limited)

    @property
    def step_batches(self) -> float:
        """The batches in one step of ``global_step``."""
        trainer = self._trainer
        if trainer.lightning_module.automatic_optimization:
            return float(trainer.accumulate_grad_batches)
        if self._steps:
            return self._batches / self._steps
        return 1 / max(len(trainer.optimizers), 1)

    def _in_steps(self, batches: float) -> float:
        if math.isinf(batches):
            return math.inf
        return math.ceil(batches / self.step_batches - 1e-9)

    @property
    def rate(self) -> float:
        """The passes in one step of this machine; 0 if that is not known."""
        return 1 / self._in_steps(self._pass_batches)

    @property
    def least_rate(self) -> float:
        """The epochs in one step that ``limit_train_batches`` asks for."""
        return 1 / self._in_steps(self._limit)

    @property
    def epoch_steps(self) -> float:
        """The steps of an epoch that Lightning plans for this machine alone; 0 for a stream."""
        return self._in_steps(self._limited) if self.is_sized else 0

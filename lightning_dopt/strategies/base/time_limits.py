"""Rank 0's clock decides ``max_time``, ``train_time_interval`` and ``val_check_interval``. Most batches need not ask it."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

from lightning_dopt.lightning import _private_logging

_MOST_BATCHES = 64
"""Batches between two questions. So a limit is late by at most as many, if the batches suddenly become slow."""
_SHARE = 0.5
"""The share of the remaining time that may pass without a question."""


@dataclass
class _Question:
    """When a callback has last asked, and for how many batches it need not."""

    asked_at: float
    batches: int = 0
    passed: int = 0


class TimeLimits:
    """Answers "not yet" without a message, for as many batches as rank 0 has foreseen."""

    def __init__(self) -> None:
        self._last: dict[int, _Question] = {}

    def forget(self) -> None:
        """Ask again after the next batch, since a validation or the end of an epoch may take any time."""
        for question in self._last.values():
            question.batches = 0

    def answer(self, question: tuple[object, float, bool], own: Any, broadcast: Callable[[Any], Any]) -> Any:
        """Return the result of a callback's broadcast of its ``own`` answer; see ``clock_question``."""
        callback, seconds_left, time_is_up = question
        is_up = self.is_up(callback, own == time_is_up, seconds_left, broadcast)
        return time_is_up if is_up else not time_is_up

    def is_up(self, callback: object, is_up_here: bool, seconds_left: float, broadcast: Callable[[Any], Any]) -> bool:
        """Return whether the time of a callback is up on rank 0. Call it on all ranks after each batch."""
        now = time.monotonic()
        last = self._last.get(id(callback))
        batches = 0
        if last is not None:
            last.passed += 1
            if last.passed <= last.batches:
                return False
            per_batch = max((now - last.asked_at) / last.passed, 1e-6)
            batches = min(int(_SHARE * seconds_left / per_batch), _MOST_BATCHES)
        is_up, batches = broadcast((is_up_here, batches))
        self._last[id(callback)] = _Question(now, batches)
        return bool(is_up)


class ValidationClock:
    """Lets all ranks validate after the same batch if ``val_check_interval`` is a time. Lightning asks each rank's own clock.

    Args:
        trainer: The Trainer, when training starts.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._limits = TimeLimits()
        self._epoch = trainer.current_epoch
        self._patches = ExitStack()
        _private_logging.around_step_row(self._patches, trainer, self._after_batch)
        self._declare_passed = _private_logging.take_validation_clock(self._patches, trainer)

    def close(self) -> None:
        """Leave the decision to Lightning."""
        self._patches.close()

    def _after_batch(self, write_row: Callable[[], None]) -> None:
        trainer = self._trainer
        if trainer.current_epoch != self._epoch:
            self._epoch = trainer.current_epoch
            self._limits.forget()
        left = _private_logging.seconds_until_validation(trainer)
        if left is not None and self._limits.is_up(self, left <= 0, left, trainer.strategy.broadcast):
            self._declare_passed()
        write_row()

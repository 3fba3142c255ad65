"""``max_time`` and ``train_time_interval`` ask rank 0 after every batch whether their time is up. Most of that is left out."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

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

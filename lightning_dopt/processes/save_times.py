"""When a launched command saves for its own restart."""

from __future__ import annotations

import math
import time

COST = 0.02
"""Largest part of the time that the saves may take."""
USUAL = 600.0
"""Seconds between two saves. The pause grows to this with the time that the fit has trained, which spares the disk."""


class SaveTimes:
    """Plans the saves of a fit that begins to train now, with at least ``shortest`` seconds between two."""

    def __init__(self, shortest: float) -> None:
        self.seconds = math.inf
        """The time that a save takes."""
        self._shortest = shortest
        self._began = time.monotonic()
        self._due = math.inf

    @property
    def is_due(self) -> bool:
        """Whether it is time to save."""
        return time.monotonic() >= self._due

    def plan(self, seconds: float) -> None:
        """Plan the next save, given the time that one takes."""
        now = time.monotonic()
        self.seconds = seconds
        self._due = now + max(seconds / COST, self._shortest, min((now - self._began) / 4, USUAL))

"""A progress bar for long transfers. It prints whole lines, so that it suits logs, and leaves the loop's own bar alone."""

from __future__ import annotations

from collections.abc import Callable

from lightning_dopt_command.store.client import now

WIDTH = 20
SHORTEST, LONGEST = 10.0, 60.0
"""Seconds between two lines. Within these limits, a line is due when the bar has grown."""


class ProgressBar:
    """Says how far a transfer of ``total`` bytes is, and how long the rest will take."""

    def __init__(self, say: Callable[[str], None], what: str, total: int) -> None:
        self.say = say
        self.what = what
        self.total = total
        self._done = 0
        self._filled = -1
        self._began = self._shown = now()

    def add(self, nbytes: int) -> None:
        """Count more bytes."""
        self.show(self._done + nbytes)

    def show(self, done: int) -> None:
        """Set the count of bytes, and print a line if one is due."""
        self._done = done
        if not 0 < done < self.total:
            return
        filled = WIDTH * done // self.total
        pause = SHORTEST if filled > self._filled else LONGEST
        if now() - self._shown < pause:
            return
        self._filled = filled
        self._shown = now()
        rate = done / (now() - self._began)
        amount = f"{done / 1e6:,.0f} of {self.total / 1e6:,.0f} MB"
        speed = f"{rate * 8e-6:,.1f} Mbit/s, {(self.total - done) / rate / 60:,.1f} min left"
        self.say(f"{self.what}: [{'#' * filled:-<{WIDTH}}] {amount}, {speed}")

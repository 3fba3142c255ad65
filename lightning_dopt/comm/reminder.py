"""Lines that say what a rank waits for, from a thread that never uses the network."""

from __future__ import annotations

import math
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Generic, TypeVar

T = TypeVar("T")

FIRST = 10.0
"""Seconds of waiting until the first line."""
AGAIN = 60.0
"""Seconds between two lines about the same wait."""
_LONGEST = 600.0
"""Seconds between two lines about waits that have become usual."""


def say(line: str) -> None:
    """Write a line to standard error. Unlike ``print``, this is safe within a signal handler."""
    with suppress(OSError):
        os.write(2, f"{line}\n".encode())


class Reminder(Generic[T]):
    """Says now and then that a rank still waits.

    Args:
        current: Returns equal values for as long as one wait lasts, and ``None`` between waits.
        describe: Returns the line for a wait that has lasted for some seconds.
        first: Seconds until the first line of a wait.
        usual: Whether such waits may be part of every round. Each line then doubles the time until the next.
    """

    def __init__(
        self, current: Callable[[], T | None], describe: Callable[[T, float], str], first: float, usual: bool = False
    ) -> None:
        self.current = current
        self.describe = describe
        self.first = first
        self.usual = usual
        self._wait: T | None = None
        self._since = 0.0
        self._pause = AGAIN
        self._quiet_until = -math.inf

    def check(self, now: float) -> None:
        """Print a line if one is due at this time."""
        wait = self.current()
        if wait != self._wait:
            self._wait = wait
            self._since = now
            if not self.usual:
                self._quiet_until = now
        if wait is None or now - self._since < self.first or now < self._quiet_until:
            return
        say(self.describe(wait, now - self._since))
        self._quiet_until = now + self._pause
        if self.usual:
            self._pause = min(2 * self._pause, _LONGEST)

    def start(self, stop: threading.Event) -> threading.Thread:
        """Start a thread that checks every second until ``stop`` is set."""

        def run() -> None:
            self.check(time.monotonic())
            while not stop.wait(1.0):
                self.check(time.monotonic())

        thread = threading.Thread(target=run, name="dopt-waiting", daemon=True)
        thread.start()
        return thread


@contextmanager
def waiting_for(rank: int, whom: str) -> Iterator[None]:
    """Within the block, say now and then for whom this rank waits."""
    stop = threading.Event()
    reminder = Reminder(lambda: whom, lambda _, seconds: f"[rank {rank}] has waited {seconds:.0f} s for {whom}", FIRST)
    thread = reminder.start(stop)
    try:
        yield
    finally:
        stop.set()
        thread.join()

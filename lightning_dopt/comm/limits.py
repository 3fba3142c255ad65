"""Time limits of waits for other ranks. They count the time without progress, so they never end a transfer that still flows.

Only a relay sees bytes flow (:mod:`.relayed.progress`). Without one, a limit counts from the start of its wait.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any

_last_progress = -math.inf
_thread = threading.local()
has_watcher = False
"""Whether a thread ends the waits for gloo, in place of gloo's own timeouts."""


def note_progress() -> None:
    """Note that bytes have moved between two ranks of the run."""
    global _last_progress
    _last_progress = time.monotonic()


def idle_since(began: float) -> float:
    """Return the seconds without progress in a wait that began at this time."""
    return time.monotonic() - max(began, _last_progress)


def wait(is_done_within: Callable[[float], object], timeout: timedelta) -> bool:
    """Repeat a wait of at most some seconds, and return whether it has succeeded before the limit."""
    began = time.monotonic()
    while (left := timeout.total_seconds() - idle_since(began)) > 0:
        if is_done_within(left):
            return True
    return False


def wait_for_work(work: Any, timeout: timedelta) -> None:
    """Wait for an operation of a group that has no timeout of its own."""
    if has_watcher:
        work.wait()
    else:
        work.wait(timeout)


def run_unlimited(target: Callable[..., None], *arguments: Any) -> None:
    """Run the function of a thread that listens, and so may wait for ever."""
    _thread.is_unlimited = True
    target(*arguments)


def is_limited() -> bool:
    """Return whether the waits of this thread have a limit."""
    return not getattr(_thread, "is_unlimited", False)

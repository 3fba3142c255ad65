"""SIGTERM in a loop of the user's: all ranks find the same step to save and stop after."""

from __future__ import annotations

import os
import signal
import threading
import time
from datetime import timedelta
from typing import Any

from lightning_dopt.comm import SyncError
from lightning_dopt.strategies.processes.acknowledge import Acknowledgment
from lightning_dopt.strategies.processes.stop_signal import TERMINATED

STATUS = 128 + signal.SIGTERM
"""The status of the process, as if the signal had ended it."""


class StopStep:
    """Notes SIGTERM, unless the user handles it, and agrees with the other ranks on a step.

    Ranks may be a whole round apart, and a round may take longer than a scheduler waits. So they agree through the store. A thread
    of each rank offers the first step that this rank can still stop after, also while the rank waits for messages. All train up to
    the largest offer. No step waits for the link until there is a signal.

    Args:
        store: Key-value store of all ranks, with keys of this run only.
        rank: This rank.
        size: Number of ranks. With several, a thread must call :meth:`poll`.
        timeout: How long a rank waits for the offers of the others.
    """

    def __init__(self, store: Any, rank: int, size: int, timeout: timedelta) -> None:
        self._store, self._rank, self._size, self._timeout = store, rank, size, timeout
        self.noted = False
        """Whether this rank has got the signal."""
        self._process = os.getpid()
        self._lock = threading.Lock()
        self._passed = -1
        self._offered = False
        self._agreed: int | None = None
        self._acknowledgment = Acknowledgment({})
        earlier = getattr(signal.getsignal(signal.SIGTERM), "__self__", None)
        if isinstance(earlier, StopStep):  # of a run that was left open
            earlier.close()
        if _may_set_handlers() and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            self._acknowledgment = Acknowledgment({signal.SIGTERM: f"[rank {rank}] {TERMINATED}"})
            signal.signal(signal.SIGTERM, self._on_signal)

    def close(self) -> None:
        """Let the signal end the process again."""
        if not _may_set_handlers():
            return
        self._acknowledgment.close()
        if signal.getsignal(signal.SIGTERM) == self._on_signal:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

    def _on_signal(self, number: int, frame: object) -> None:
        if os.getpid() != self._process:  # a fork, such as a worker of a pool, which nothing else would end
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
        self.noted = True
        self._acknowledgment.tell(number)

    def poll(self) -> None:
        """Make this rank's offer once any rank has got the signal."""
        if not self._offered and (self.noted or self._store.check(["stop"])):
            self._offer()

    def _offer(self) -> None:
        with self._lock:
            if not self._offered:
                self._offered = True
                self._store.set(f"stop/{self._rank}", str(self._passed + 1))
                self._store.set("stop", "")

    def is_due(self, steps: int) -> bool:
        """Return whether all ranks stop now, after this number of steps. Call it at least once between any two steps.

        Raises:
            SyncError: a rank makes no offer.
        """
        if self.noted:
            self._offer()
        with self._lock:
            if not self._offered or steps == self._passed:  # ranks stop in the first call after a step
                self._passed = steps
                return False
        if self._agreed is None:
            self._agreed = self._largest_offer()
        self._passed = steps
        return steps >= self._agreed

    def _largest_offer(self) -> int:
        keys = [f"stop/{rank}" for rank in range(self._size)]
        deadline = time.monotonic() + self._timeout.total_seconds()
        while not self._store.check(keys):  # a blocking read would keep other threads from the store
            if time.monotonic() > deadline:
                raise SyncError(
                    f"rank {self._rank} stops after SIGTERM, but other ranks do not answer; nothing is saved"
                )
            time.sleep(0.05)
        return max(int(self._store.get(key)) for key in keys)


def _may_set_handlers() -> bool:
    return threading.current_thread() is threading.main_thread()

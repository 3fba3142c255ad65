"""SIGTERM and Ctrl-C in a loop of the user's: all ranks find the same step to save and stop after."""

from __future__ import annotations

import os
import signal
import threading
from datetime import timedelta
from typing import Any

from lightning_dopt.lightning import _private
from lightning_dopt.processes.acknowledge import Acknowledgment
from lightning_dopt.processes.stop_signal import INTERRUPTED, TERMINATED
from lightning_dopt.processes.stop_step import StepAgreement


class StopStep(StepAgreement):
    """Notes SIGTERM and the first Ctrl-C, unless the user handles them, and agrees with the other ranks on a step.

    Args:
        store: Key-value store of all ranks, with keys of this run only.
        rank: This rank.
        size: Number of ranks. With several, a thread must call :meth:`poll`.
        timeout: How long a rank waits for the offers of the others.
    """

    def __init__(self, store: Any, rank: int, size: int, timeout: timedelta) -> None:
        super().__init__(store, rank, size, timeout.total_seconds(), lambda: self.noted)
        self.noted = False
        """Whether this rank has got the signal."""
        self.is_interrupted = False
        """Whether that signal was Ctrl-C."""
        self._process = os.getpid()
        self._acknowledgment = Acknowledgment({})
        _private.protect_loader_workers()
        # The handlers of a run that was never closed must not pass for the user's.
        for number in (signal.SIGTERM, signal.SIGINT):
            if isinstance(earlier := getattr(signal.getsignal(number), "__self__", None), StopStep):
                earlier.close()
        lines: dict[int, str] = {}
        if _may_set_handlers() and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            lines[signal.SIGTERM] = f"[rank {rank}] {TERMINATED}"
            signal.signal(signal.SIGTERM, self._on_signal)
        if _may_set_handlers() and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            lines[signal.SIGINT] = INTERRUPTED
            signal.signal(signal.SIGINT, self._on_interrupt)
        self._acknowledgment = Acknowledgment(lines)

    def _on_interrupt(self, number: int, frame: object) -> None:
        if self.is_interrupted or os.getpid() != self._process:
            raise KeyboardInterrupt
        self.noted = self.is_interrupted = True
        self._acknowledgment.tell(number)

    def close(self) -> None:
        """Let the signal end the process again."""
        if not _may_set_handlers():
            return
        self._acknowledgment.close()
        if signal.getsignal(signal.SIGINT) == self._on_interrupt:
            signal.signal(signal.SIGINT, signal.default_int_handler)
        if signal.getsignal(signal.SIGTERM) == self._on_signal:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

    def _on_signal(self, number: int, frame: object) -> None:
        # A forked process, such as the worker of a pool, inherits this handler. It takes no steps, so it must end here.
        if os.getpid() != self._process:
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
        self.noted = True
        self._acknowledgment.tell(number)


def _may_set_handlers() -> bool:
    return threading.current_thread() is threading.main_thread()

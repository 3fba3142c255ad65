"""Time in tests: a clock that only the test moves, and the mark of the few tests that need the real one."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from types import ModuleType
from unittest import mock

import pytest

real_time = pytest.mark.flaky(reruns=2)
"""For tests of timers and of races between threads, which a busy machine can fail. Only these run again, and are listed."""


class VirtualTime:
    """Stands for the module ``time``."""

    def __init__(self) -> None:
        self.now = 0.0

    def monotonic(self) -> float:
        return self.now

    perf_counter = monotonic

    def sleep(self, seconds: float) -> None:
        self.now += seconds


@contextmanager
def virtual_time(*modules: ModuleType) -> Iterator[VirtualTime]:
    """Within the block these modules read a clock that only its ``sleep`` moves."""
    clock = VirtualTime()
    with ExitStack() as stack:
        for module in modules:
            stack.enter_context(mock.patch.object(module, "time", clock))
        yield clock


def until(condition: Callable[[], object], timeout: float = 50.0) -> None:
    """Wait for something that another process does. The timeout only ends a test that hangs."""
    deadline = time.monotonic() + timeout
    while not condition():
        assert time.monotonic() < deadline, f"still waiting after {timeout} s"
        time.sleep(0.005)

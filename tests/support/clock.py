"""Time in tests: a clock that only the test moves, and the mark of the few tests that need the real one."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import wraps
from types import ModuleType
from unittest import mock

import pytest

from lightning_dopt._utils.patch import patched
from lightning_dopt.comm.world import Comm, World
from lightning_dopt.engine import mean_choice
from lightning_dopt.engine.forecast.world import AllRanks
from lightning_dopt.engine.link_fitter import LinkFitter
from lightning_dopt.sync import ladder, short_rounds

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


def ignore_load() -> None:
    """On the real clock, let rounds that fit the link measure it, but keep their rung and the exact mean.

    A busy machine looks like a slow link, and two runs that a test compares would then take different rounds.
    """
    observe, best = LinkFitter._observe, mean_choice.MeanChoice._best

    def is_virtual(world: World) -> bool:
        # A forecast has no clock of its own either, but a virtual one for each rank.
        return world.clock is not None or isinstance(world, AllRanks)

    @wraps(best)
    def choose_patiently(choice: mean_choice.MeanChoice, *arguments: object) -> mean_choice.Mean:
        with patched(mean_choice, FAST=mean_choice.FAST if is_virtual(choice._mean.world) else math.inf):
            return best(choice, *arguments)

    def observe_patiently(fitter: LinkFitter) -> Comm[None]:
        # Simulated ranks take turns at each wait, which must not lie within the patch.
        yield from fitter.wait_pending()
        tolerated = ladder.LOST if is_virtual(fitter.world) else math.inf
        with patched(ladder, LOST=tolerated), patched(short_rounds, LOST=tolerated):
            yield from observe(fitter)

    LinkFitter._observe = observe_patiently
    mean_choice.MeanChoice._best = choose_patiently


def until(condition: Callable[[], object], timeout: float = 50.0) -> None:
    """Wait for something that another process does. The timeout only ends a test that hangs."""
    deadline = time.monotonic() + timeout
    while not condition():
        assert time.monotonic() < deadline, f"still waiting after {timeout} s"
        time.sleep(0.005)

"""Time the work of a device. An accelerator computes long after the host has launched its kernels."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from typing import Any

import torch

from lightning_dopt._utils.tensors import synchronize
from lightning_dopt.engine.side_stream import functions_of, has_streams

Mark = Any
"""An event in the device's stream, or a time of the host if the device has no streams."""


class DeviceClock:
    """A stopwatch that runs in the queue of a device. Only :meth:`wait` makes the host wait.

    Args:
        device: The device that trains.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._has_events = has_streams(device)
        self._start = self._mark()
        self._laps: deque[tuple[Mark, Mark, int]] = deque()
        """Start, end and steps of each lap that the device may not have finished."""
        self._finished: list[float] = []

    def _mark(self) -> Mark:
        if not self._has_events:
            return time.perf_counter()
        functions = functions_of(self._device)
        event = functions.Event(enable_timing=True)
        event.record(functions.current_stream(self._device))
        return event

    def restart(self) -> None:
        """Begin the next lap now, and leave out the time since the last."""
        self._start = self._mark()

    def forget(self) -> None:
        """Drop all laps, and begin the next now."""
        self._laps.clear()
        self._finished = []
        self.restart()

    def reached(self) -> Callable[[], bool] | None:
        """Return a function that tells whether the device has done the work that is launched by now; ``None`` without streams."""
        return self._mark().query if self._has_events else None

    def lap(self, steps: int = 1) -> None:
        """End a lap of so many steps, and begin the next."""
        end = self._mark()
        self._laps.append((self._start, end, steps))
        self._start = end
        if self._device.type == "cpu":
            self._finish_laps(0.0)

    def wait(self) -> None:
        """Wait for the work that has been launched on the present stream."""
        if self._has_events:
            self._mark().synchronize()
            return
        began = time.perf_counter()
        synchronize(self._device)
        self._finish_laps(time.perf_counter() - began)

    def _finish_laps(self, waited: float) -> None:
        """Spread a wait over the laps of the host's clock: their launches have returned early by so much."""
        more = waited / max(sum(steps for _, _, steps in self._laps), 1)
        for start, end, steps in self._laps:
            self._finished += [(end - start) / steps + more] * steps
        self._laps.clear()

    def take(self) -> list[float]:
        """Return the seconds of each step that the device has finished since the last call."""
        seconds, self._finished = self._finished, []
        while self._has_events and self._laps and self._laps[0][1].query():
            start, end, steps = self._laps.popleft()
            seconds += [start.elapsed_time(end) / 1000 / steps] * steps
        return seconds

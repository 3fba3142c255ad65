"""Measures how long messages travel, also while the rank computes and does not wait for them."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Sequence
from typing import Any

_POLL = 0.002
"""Seconds between two questions to an accelerator."""
_LEAST_OCCUPIED = 0.01
"""The share of an operation's time that always counts as bandwidth."""


class Travel:
    """Adds up the time from the start of each operation of some syncs until it is complete on this rank.

    That includes the time until the other ranks start it, so the smallest value of all ranks is the link's.

    Args:
        labels: The syncs.
    """

    def __init__(self, labels: Collection[str]) -> None:
        self.labels = labels
        self.modelled = 0.0
        """Seconds on a virtual clock since the last :meth:`take`."""
        self.has_begun: Callable[[], Callable[[], bool] | None] = lambda: None
        """Called at each launch. Its result tells when the operation begins, if the host is ahead of its device."""
        self._trips: list[_Trip] = []

    def watch(self, works: Sequence[Any], on_host: bool) -> list[Any]:
        """Time the parts of an operation of ``torch.distributed``, and return what to wait for in their place."""
        trip = _Trip(works, on_host, self.has_begun())
        self._trips.append(trip)
        if on_host:
            return [trip] * len(works)
        return list(works)

    def take(self) -> float:
        """Return the seconds since the last call. The operations must be complete."""
        seconds = self.modelled + sum(trip.end() for trip in self._trips)
        self.modelled = 0.0
        self._trips = []
        return seconds

    def take_occupied(self, latency: float) -> float:
        """Like :meth:`take`, but without the latency of each operation, and counting once the time in which several travel."""
        seconds = 0.0
        free_at = 0.0
        for trip in self._trips:
            whole = trip.end()
            ends_at = trip.began + max(whole - latency, _LEAST_OCCUPIED * whole)
            seconds += max(0.0, ends_at - max(trip.began, free_at))
            free_at = max(free_at, ends_at)
        self._trips = []
        return seconds


class _Trip:
    """A thread that notes when an operation is complete.

    gloo completes ``send`` and ``recv`` only in ``wait``, which may be called once. NCCL's ``wait`` does not block the host.
    """

    def __init__(self, works: Sequence[Any], on_host: bool, has_begun: Callable[[], bool] | None) -> None:
        self._has_begun = None if on_host else has_begun
        self.began = time.perf_counter()
        self._seconds: float | None = None
        self._error: Exception | None = None
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._watch, args=(works, on_host), name="dopt-travel", daemon=True)
        self._thread.start()

    def _watch(self, works: Sequence[Any], on_host: bool) -> None:
        try:
            while self._has_begun is not None and not (self._has_begun() or self._ended.wait(_POLL)):
                self.began = time.perf_counter()
            for work in works:
                if on_host:
                    work.wait()
                while not (on_host or work.is_completed() or self._ended.wait(_POLL)):
                    pass
        except Exception as error:  # wait() raises it in the thread that trains
            self._error = error
        self._seconds = time.perf_counter() - self.began

    def wait(self) -> None:
        """Wait until the operation is complete, and raise its error."""
        self._thread.join()
        if self._error is not None:
            raise self._error

    def end(self) -> float:
        """Stop watching, and return the seconds that the operation took."""
        self._ended.set()
        if self._seconds is None:
            return time.perf_counter() - self.began
        return self._seconds

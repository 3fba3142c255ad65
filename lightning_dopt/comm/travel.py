"""Measures how long messages travel, also while the rank computes and does not wait for them."""

from __future__ import annotations

import threading
import time
from collections.abc import Collection, Sequence
from typing import Any

_POLL = 0.002
"""Seconds between two questions to an accelerator."""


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
        self._trips: list[_Trip] = []

    def watch(self, works: Sequence[Any], on_host: bool) -> list[Any]:
        """Time the parts of an operation of ``torch.distributed``, and return what to wait for in their place."""
        trip = _Trip(works, on_host)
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


class _Trip:
    """A thread that notes when an operation is complete.

    gloo completes ``send`` and ``recv`` only in ``wait``, which may be called once. NCCL's ``wait`` does not block the host.
    """

    def __init__(self, works: Sequence[Any], on_host: bool) -> None:
        self._began = time.perf_counter()
        self._seconds: float | None = None
        self._error: Exception | None = None
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._watch, args=(works, on_host), name="dopt-travel", daemon=True)
        self._thread.start()

    def _watch(self, works: Sequence[Any], on_host: bool) -> None:
        try:
            for work in works:
                if on_host:
                    work.wait()
                while not (on_host or work.is_completed() or self._ended.wait(_POLL)):
                    pass
        except Exception as error:  # wait() raises it in the thread that trains
            self._error = error
        self._seconds = time.perf_counter() - self._began

    def wait(self) -> None:
        """Wait until the operation is complete, and raise its error."""
        self._thread.join()
        if self._error is not None:
            raise self._error

    def end(self) -> float:
        """Stop watching, and return the seconds that the operation took."""
        self._ended.set()
        if self._seconds is None:
            return time.perf_counter() - self._began
        return self._seconds

"""Measure how long a rank computes, loads data and waits, without waiting for accelerators."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median

import torch
from torch import Tensor

from lightning_dopt.comm.ledger import Ledger
from lightning_dopt.comm.world import Pending
from lightning_dopt.engine import Engine


@dataclass(frozen=True)
class Times:
    """Seconds per batch of one rank."""

    computing: float
    """Seconds from the start to the end of a batch, without waiting."""
    loading: float
    """Seconds between two batches, without waiting: loading data, and other callbacks."""
    waiting: float
    """Seconds waited for other ranks."""
    links: Mapping[int, float] = field(default_factory=dict)
    """Seconds waited for each neighbor."""

    @property
    def busy(self) -> float:
        """Seconds not spent waiting."""
        return self.computing + self.loading


class BatchTimes:
    """Measures the batches of one window.

    Args:
        ledger: Knows how long this rank has waited.
    """

    def __init__(self, ledger: Ledger) -> None:
        self.ledger = ledger
        self._computing: list[float] = []
        self._loading: list[float] = []
        self._waiting = 0.0
        self._links = dict(ledger.waits.seconds)
        self._last: tuple[float, float] | None = (time.perf_counter(), ledger.stall_s)

    @property
    def batches(self) -> int:
        """Number of complete batches."""
        return len(self._computing)

    def pause(self) -> None:
        """Leave out the time until the next batch."""
        self._last = None

    def loaded(self) -> None:
        """Add the time since the last batch."""
        self._add(self._loading)

    def computed(self) -> None:
        """Add the time since the start of the batch."""
        self._add(self._computing)

    def _add(self, phase: list[float]) -> None:
        now = time.perf_counter()
        stalled = self.ledger.stall_s
        if self._last is not None:
            began, stalled_before = self._last
            phase.append(max(0.0, now - began - (stalled - stalled_before)))
            self._waiting += stalled - stalled_before
        self._last = (now, stalled)

    def row(self, neighbors: int) -> list[float]:
        """Return seconds per batch as numbers to send.

        Args:
            neighbors: Number of ranks to send waiting times for; 0 leaves them out.

        Returns:
            Time computing and loading (medians), waiting (mean), and waiting for each rank (means), ``3 + neighbors`` numbers.
        """
        loading = median(self._loading) if self._loading else 0.0
        seconds = self.ledger.waits.seconds
        links = [
            (seconds.get(neighbor, 0.0) - self._links.get(neighbor, 0.0)) / self.batches
            for neighbor in range(neighbors)
        ]
        return [median(self._computing), loading, self._waiting / self.batches, *links]


class SharedTimes:
    """Measures windows of batches, and exchanges the times between ranks at steps at which all synchronize anyway.

    Args:
        ledger: Knows how long this rank has waited.
        window: Batches per window, at least.
    """

    def __init__(self, ledger: Ledger, window: int) -> None:
        self.window = window
        self._times = BatchTimes(ledger)
        self._pending: Pending | None = None

    def begin_batch(self, engine: Engine) -> Tensor | None:
        """Start a batch, and return the times of a window if those of all ranks have arrived.

        Returns:
            One row per rank, see :meth:`BatchTimes.row`.
        """
        self._times.loaded()
        if engine.world.size == 1 or not engine.waits_for_all():
            return None
        rows = self.receive()
        if self._times.batches >= self.window:
            self._pending = _send(self._times, engine)
            self._times = BatchTimes(engine.world.ledger)
        return rows

    def end_batch(self) -> None:
        """End a batch."""
        self._times.computed()

    def pause(self) -> None:
        """Leave out the time until the next batch."""
        self._times.pause()

    def receive(self) -> Tensor | None:
        """Return the last window. All ranks have sent their times by now, so this does not wait."""
        pending, self._pending = self._pending, None
        if pending is None:
            return None
        return pending.wait().cpu()


def _send(times: BatchTimes, engine: Engine) -> Pending:
    """Start to gather the times of all ranks: the maximum of a matrix in which each rank has filled its own row."""
    world = engine.world
    # In collectives no rank waits for a single neighbor.
    neighbors = 0 if engine.together else world.size
    row = torch.tensor(times.row(neighbors))
    rows = torch.zeros(world.size, len(row))
    rows[world.rank] = row
    return world.all_reduce_max(rows.to(engine.flat.lanes[0].live.device), "health")


def from_rows(rows: Sequence[Sequence[float]]) -> dict[int, Times]:
    """Return the times of all ranks from rows that :meth:`BatchTimes.row` has made, in rank order."""
    times = {}
    for rank, (computing, loading, waiting, *links) in enumerate(rows):
        times[rank] = Times(computing, loading, waiting, _links(links))
    return times


def _links(row: Sequence[float]) -> dict[int, float]:
    return {neighbor: seconds for neighbor, seconds in enumerate(row) if seconds > 0.0}

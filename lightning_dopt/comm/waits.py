"""Where a rank waits, and how long it has waited for each neighbor."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple


class Waiting(NamedTuple):
    """The communication that a rank waits for."""

    step: int
    """Optimizer step."""
    where: str
    """Name of the sync or collective."""
    ranks: tuple[int, ...] = ()
    """The ranks it needs; empty means all."""


@dataclass
class Waits:
    """Waiting of one rank."""

    now: Waiting | None = None
    """The communication that this rank waits for now."""
    seconds: dict[int, float] = field(default_factory=dict)
    """Seconds waited for each neighbor so far."""
    _queued: deque[tuple[Any, Waiting]] = field(default_factory=lambda: deque(maxlen=256))

    def on_device(self, event: Any, waiting: Waiting) -> None:
        """Note that the device waits for a communication until it reaches ``event``, while this process continues."""
        self._queued.append((event, waiting))

    def oldest(self) -> Waiting | None:
        """Return the first communication that the device or this process still waits for. Any thread may ask."""
        # list() copies: the training thread may append meanwhile.
        return next((waiting for event, waiting in list(self._queued) if not event.query()), self.now)

    def __getstate__(self) -> dict[str, Any]:
        """Return the state without events, which cannot be pickled."""
        return vars(self) | {"_queued": deque(maxlen=self._queued.maxlen)}

    def timed(self, works: Sequence[Any], step: int, label: str, ranks: Sequence[int] = ()) -> list[Any]:
        """Return operations of ``torch.distributed`` that measure how long they are waited for.

        Args:
            works: The operations.
            step: Optimizer step.
            label: Name of the sync.
            ranks: The other rank of each operation. Ignored if a backend has merged operations.
        """
        where = f"sync '{label}'"
        if len(ranks) != len(works):
            return [_Timed(work, self, Waiting(step, where)) for work in works]
        return [_Timed(work, self, Waiting(step, where, (j,))) for work, j in zip(works, ranks, strict=True)]


class _Timed:
    """An operation of ``torch.distributed`` that records who is waited for."""

    def __init__(self, work: Any, waits: Waits, waiting: Waiting) -> None:
        self.work = work
        self.waits = waits
        self.waiting = waiting

    def wait(self) -> None:
        """Wait until the operation is complete."""
        start = time.perf_counter()
        self.waits.now = self.waiting
        try:
            self.work.wait()
        finally:
            self.waits.now = None
        for j in self.waiting.ranks:
            self.waits.seconds[j] = self.waits.seconds.get(j, 0.0) + time.perf_counter() - start

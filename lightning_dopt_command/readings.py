"""What each machine reports about itself every few seconds, for ``dopt status`` and ``dopt watch``.

Training never reads a reading. Its counters are sums since the start of the process, so any reading but the last can be dropped.
"""

from __future__ import annotations

import json
import math
from dataclasses import dataclass, fields
from functools import cached_property
from typing import Any

FOLDER = "readings"
"""In a store, a reading has the key ``readings/<start>/<count>``."""
FILE = "readings.jsonl"
"""With fixed ranks, this file beside the logs of rank 0 has the readings of all machines."""
EVERY = 5.0
"""Seconds between two readings."""
KEPT = 200
"""Readings that are kept of one process."""
TRAINING, ALONE, FINISHED, STOPPED = "training", "cut off", "finished", "stopped"
HUNG = "hung"
HUNG_AFTER, HUNG_AFTER_LONG_TASK = 60.0, 3600.0
"""Fewest seconds without a step after which a machine counts as hung; the second holds during a validation, for example."""
_LONGER = 4
"""A machine is hung only once its pause is this many times its longest so far."""
_NEWEST = 12
"""Readings that are never dropped, since the present speed follows from them."""
_MISSED = 4
"""Readings that a machine misses before it counts as silent."""
_LONGEST_TEXT = 200


@dataclass(frozen=True)
class Reading:
    """The state of one machine at one time. ``None`` means that something is not measured."""

    machine: str
    start: str
    """A random word for each start of the machine's process."""
    time: float = 0.0
    """Seconds since the epoch, by the clock of the host or of rank 0. At a bucket, by the machine's own."""
    every: float = EVERY
    """Seconds until the next reading."""
    state: str = TRAINING
    run: str = ""
    """With fixed ranks, a random word that a resumed run keeps."""
    device: str = ""
    step: int = 0
    last_step: int | None = None
    seconds: float = 0.0
    """The time over which ``samples`` and ``waited`` were counted."""
    samples: float | None = None
    dropped: float = 0.0
    """Samples that no round has counted."""
    waited: float | None = None
    loss_sum: float = 0.0
    losses: int = 0
    diverged: int = 0
    """Losses that were not finite, and are left out of the sum."""
    val_loss: float | None = None
    val_step: int = 0
    sent: int | None = None
    ddp_sent: int | None = None
    mbit: float | None = None
    round_trip: float | None = None
    sync_every: int | None = None
    bits: int | None = None
    val_accuracy: float | None = None
    steps: int = 0
    """The steps that this process has taken itself."""
    idle: float = 0.0
    """Seconds since it has last taken a step, or waited for a round."""
    coverage: float | None = None
    same_batches: int | None = None
    leaked: float | None = None
    last_learning_rate: float | None = None
    unequal_tensors: int | None = None
    findings: str = ""
    """The figures of the self-check, and the kinds of its warnings; see :class:`~.overview.facts.SelfCheck`."""

    def is_overdue(self, now: float) -> bool:
        """Return whether a further reading should have come by now."""
        return self.state not in (FINISHED, STOPPED) and now - self.time > _MISSED * self.every

    @cached_property
    def encoded(self) -> bytes:
        """One line of JSON with the fields that differ from their defaults."""
        values = {}
        for field in fields(self):
            value = getattr(self, field.name)
            if isinstance(value, float) and field.name not in ("loss_sum", "val_loss"):
                value = round(value, 4)
            if value != field.default and _fits(value, str(field.type)):
                values[field.name] = value
        return json.dumps(values, separators=(",", ":")).encode()

    @classmethod
    def parse(cls, content: bytes) -> Reading:
        """Read what another machine has written. Fields of later releases are left out.

        Raises:
            ValueError: the content is no reading.
        """
        try:
            given = json.loads(content)
        except RecursionError:
            given = None
        if not isinstance(given, dict) or not {"machine", "start"} <= given.keys():
            raise ValueError("is no reading")
        values = {}
        for field in fields(cls):
            value = given.get(field.name, field.default)
            if not _fits(value, str(field.type)):
                raise ValueError(f"has no valid {field.name}")
            if isinstance(value, str):  # a terminal would obey control characters
                value = "".join(filter(str.isprintable, value[:_LONGEST_TEXT]))
            values[field.name] = value
        return cls(**values)


def parsed(content: bytes) -> Reading | None:
    """Return the reading in a line or an object; ``None`` if it is damaged."""
    try:
        return Reading.parse(content)
    except ValueError:
        return None


def _fits(value: Any, annotation: str) -> bool:
    if value is None:
        return annotation.endswith("None")
    if annotation == "str":
        return isinstance(value, str)
    if annotation.startswith("int"):
        return type(value) is int and 0 <= value < 1e30
    return type(value) in (int, float) and abs(value) < 1e100


class Idleness:
    """Tells a hung machine from a slow one, by looking at its steps from time to time."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self.is_hung = False
        self._steps = 0
        self._longest = 0.0

    def observe(self, passed: float, steps: int, waits: bool, has_long_task: bool) -> None:
        """Take the state of a machine after some seconds have ``passed``. It is not idle while it ``waits`` for a round."""
        if waits or steps != self._steps:
            self._longest = max(self._longest, self.seconds)
            self.seconds = 0.0
        else:
            self.seconds += passed
        self._steps = steps
        least = HUNG_AFTER_LONG_TASK if has_long_task else HUNG_AFTER
        self.is_hung = self.seconds >= max(least, _LONGER * self._longest)


class LossSum:
    """Adds up the losses of a process."""

    def __init__(self) -> None:
        self.fields: dict[str, Any] = {"loss_sum": 0.0, "losses": 0, "diverged": 0}
        """The sums, as the fields of a reading."""

    def add(self, total: float, count: int) -> None:
        """Add the sum of ``count`` losses."""
        if math.isfinite(total):
            self.fields["loss_sum"] += total
            self.fields["losses"] += count
        else:
            self.fields["diverged"] += count


def thin(readings: dict[int, Reading], kept: int = KEPT) -> None:
    """Drop old readings of one process, by their count, until ``kept`` are left. Those with news go last."""
    while len(readings) > max(kept, 2 * _NEWEST):
        counts = list(readings)[: 1 - _NEWEST]
        worth = {}
        for before, count, after in zip(counts, counts[1:], counts[2:], strict=False):
            gap = after - before
            if readings[count].val_step != readings[before].val_step:
                gap *= 8
            worth[count] = readings[count].state != readings[before].state, gap
        del readings[min(worth, key=worth.__getitem__)]

"""What a client learns from failed requests: that a store answers without serving, or that a link fails frequently."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

REPEATS = 3
"""Failures from which they are no accident."""
LONGEST_INTERRUPTION = 30.0
"""Seconds. A machine trains alone through a longer outage."""
NEGLIGIBLE = 0.05
"""Share of the time that interruptions may cost, before rounds grow for them."""
MEMORY = 600.0
"""Seconds for which frequent interruptions are expected to continue. Longer rounds hide most of them."""
RECONNECT = 1.0
"""Seconds from the end of an interruption until requests pass again."""


@dataclass(eq=False)
class Streak:
    """The errors with which a store has answered one request, in a row."""

    count: int = 0
    first: float = 0.0
    last: float = 0.0

    def add(self, time: float) -> None:
        """Count an error."""
        if not self.count:
            self.first = time
        self.count += 1
        self.last = time

    @property
    def seconds(self) -> float:
        """The time for which the store has been failing."""
        if self.count < REPEATS:
            return 0.0
        return self.last - self.first


class Interruptions:
    """The last short outages of a link."""

    def __init__(self) -> None:
        self._spans: deque[tuple[float, float]] = deque(maxlen=REPEATS)
        self._expected = 0.0
        self._until = 0.0

    def add(self, began: float, now: float) -> None:
        """Note that the link has been down from a time until now."""
        spans = self._spans
        if spans and began <= spans[-1][1]:
            began = min(began, spans.pop()[0])
        spans.append((began, now))
        lengths = [last - first for first, last in spans]
        if len(spans) < REPEATS or max(lengths) > LONGEST_INTERRUPTION:
            return
        if sum(lengths[1:]) > NEGLIGIBLE * (now - spans[0][1]):
            # The newest may be the beginning of a long outage.
            self._expected = max(lengths[:-1]) + RECONNECT
            self._until = now + MEMORY

    def expected(self, now: float) -> float:
        """Return the seconds by which an interruption may delay the next message; 0 unless they are frequent."""
        if now > self._until:
            return 0.0
        return self._expected

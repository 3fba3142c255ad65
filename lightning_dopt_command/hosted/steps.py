"""What a launcher concludes from the steps of its command: whether a crash is a rare one, and whether it hangs."""

from __future__ import annotations

from lightning_dopt_command import readings

PROGRESS = 20
"""Steps after which earlier crashes are forgiven."""


class Restarts:
    """Counts the crashes since the command has last made progress."""

    def __init__(self, allowed: int) -> None:
        self.allowed = allowed
        self.used = 0
        self._furthest = (0, 0)

    def note_end(self, fit: int, step: int, steps: int) -> None:
        """Note that a command has taken ``steps`` steps, and has ended at ``step`` of a fit."""
        # A command that resumes from an old checkpoint may take many steps, only to crash at the same one.
        if steps >= PROGRESS and (fit, step - PROGRESS) >= self._furthest:
            self.used = 0
        self._furthest = max(self._furthest, (fit, step))

    def take(self) -> bool:
        """Use up a restart, and return whether there was one."""
        if self.used == self.allowed:
            return False
        self.used += 1
        return True


class Hang:
    """Follows the newest reading of one command."""

    def __init__(self) -> None:
        self._last: readings.Reading | None = None
        self._unchanged = 0.0

    def seconds(self, reading: readings.Reading | None, passed: float) -> float:
        """Return for how long the command has hung, or 0, after some more seconds have ``passed``."""
        self._unchanged = self._unchanged + passed if reading == self._last else 0.0
        self._last = reading
        if reading is None or reading.state in (readings.FINISHED, readings.STOPPED):
            return 0.0
        # A process that is stuck as a whole writes no readings.
        is_silent = self._unchanged >= max(readings.HUNG_AFTER, 4 * reading.every)
        if reading.state == readings.HUNG or is_silent:
            return reading.idle + self._unchanged
        return 0.0

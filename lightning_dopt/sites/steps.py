"""The place of a site among the steps of the run."""

from __future__ import annotations

import math
from dataclasses import dataclass


@dataclass
class StepCounter:
    """Counts the steps of the run, including those that this site skips."""

    end: float
    """The step at which this site ends."""
    estimate: float
    """The steps that the training loop will take otherwise. It becomes the end once the site has skipped steps."""
    step: int = 0
    """The step that this site has reached."""
    skipped: int = 0
    synced_at: int = 0
    has_calendar: bool = False
    """Whether the loop ends by the run's calendar, of which the estimate is only the present forecast."""
    next_stop: float = math.inf
    """The next step at which all machines validate or save."""

    @property
    def expected_end(self) -> float:
        """The step at which this site expects to end; infinite if that is not known."""
        return min(self.end, self.estimate)

    def jump_to(self, step: int) -> None:
        """Skip forward to a step, but not beyond the end."""
        if step <= self.step:
            return
        # The loop counts its own batches, and would train past the run's end.
        if not self.has_calendar:
            self.end = self.expected_end
        target = max(self.step, int(min(step, self.end)))
        self.skipped += target - self.step
        self.step = target

    def end_here(self) -> None:
        """Make the present step the last one."""
        self.end = min(self.end, self.step)

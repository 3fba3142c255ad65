"""The choice between the ladder's rung and rounds of 4 steps, on fixed ranks.

Such rounds reach a loss in fewer steps, but each step then encodes a message and may wait for one. So they need not fit the
link as the rungs of :mod:`.ladder` do. They are taken while they save more time than they cost.
"""

from __future__ import annotations

from dataclasses import dataclass
from statistics import median

from lightning_dopt.sync.ladder import FRAGMENTS, LOST, UP, IntervalTimes, Ladder, Rung, step_seconds

SHORT = Rung(1, 4)
SAVED_STEPS = 0.1
"""The share of the steps that short rounds are assumed to save."""
FEWEST_REPLICAS = 4
"""Fewer replicas never take them. Two have gained nothing on most jobs."""


def saving(rung: Rung, times: IntervalTimes, hops: int = 1, margin: float = 1.0, latency: float = 0.0) -> float:
    """Return the seconds that short rounds save for each step on a rung. ``margin`` is a factor on their further cost."""
    usual = step_seconds(rung, times, hops, latency)
    further = step_seconds(SHORT, times, hops, latency) - usual
    return usual - (1.0 - SAVED_STEPS) * (usual + margin * further)


@dataclass
class ShortRounds:
    """Switches short rounds on or off once the other choice would have saved :data:`~.ladder.LOST` seconds.

    Attributes:
        is_on: Whether they replace the ladder's rung.
        lost: Seconds that the present choice has lost against the other, less what it has won since.
    """

    is_on: bool = False
    lost: float = 0.0

    def observe(self, ladder: Ladder, hops: int, latency: float = 0.0) -> None:
        """Judge the last round, after the ladder has taken the times of an interval."""
        recent = ladder.recent
        if len(recent) < FRAGMENTS:
            return
        times = IntervalTimes(
            travel=median(each.travel for each in recent),
            step=min(each.step for each in recent),
            encoding=median(each.encoding for each in recent),
        )
        if self.is_on:
            lost = -saving(ladder.rung, times, hops, latency=latency)
        else:
            lost = ladder.rung.interval * saving(ladder.rung, times, hops, UP, latency)
        self.lost = max(0.0, self.lost + lost)
        if ladder.rung.bits < SHORT.bits:
            self._switch(False)
        elif self.lost > LOST:
            self._switch(not self.is_on)

    def _switch(self, is_on: bool) -> None:
        self.is_on = is_on
        self.lost = 0.0

"""A budget in bytes or seconds becomes a number of steps for each method, so that its schedule ends with its budget."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt.comparison.results import Point
from lightning_dopt.errors import RefusalError
from lightning_dopt_command.units import as_bytes, as_seconds

FIRST_STEPS = 16
MOST_FREE_STEPS = 1024
"""A method that has spent nothing for so many steps may never reach its budget."""


@dataclass(frozen=True)
class Budget:
    """The limits of a run. The first one that is reached ends it."""

    steps: int | None
    bytes: float | None
    seconds: float | None

    def __post_init__(self) -> None:
        if self.steps is not None:
            check_int("compare", "steps", self.steps, 1)
        elif not self.costs:
            raise RefusalError("compare(steps=None): a budget is needed; set steps, bytes or seconds")
        for name, limit in self.costs.items():
            check_float("compare", name, limit, 0.0, open_low=True, open_high=True)

    def __str__(self) -> str:
        limits = ((self.steps, "{:,} steps".format), (self.bytes, as_bytes), (self.seconds, as_seconds))
        return " or ".join(written(limit) for limit, written in limits if limit is not None)

    @property
    def costs(self) -> dict[str, float]:
        """The limits other than steps."""
        return {name: limit for name, limit in vars(self).items() if name != "steps" and limit is not None}

    def spent(self, point: Point) -> float:
        """Return the largest share of a limit of :attr:`costs` that a run has used."""
        if not self.costs.keys() <= point.keys():
            raise RefusalError("this strategy counts no bytes, so it needs a budget in steps only")
        # Sums of seconds have rounding errors.
        return round(max((point[name] / limit for name, limit in self.costs.items()), default=0.0), 12)

    def affordable_steps(self, run: Callable[[int], Sequence[Point]]) -> int:
        """Lengthen a trial run until it exceeds the budget, and return its last step within it."""
        steps = FIRST_STEPS
        while True:
            steps = min(steps, self.steps or steps)
            points = run(steps)
            spent = self.spent(points[-1])
            if spent > 1 or steps == self.steps or points[-1]["step"] < steps:
                break
            free_steps = sum(self.spent(point) == spent for point in points)
            if self.steps is None and free_steps >= MOST_FREE_STEPS:
                raise RefusalError(f"spends nothing of {self} for {free_steps:,} steps; also set steps, as a limit")
            expected = math.ceil(1.1 * steps / spent) if spent else math.inf
            steps = int(min(max(expected, 2 * steps), 8 * steps))
        within = [point for point in points if self.spent(point) <= 1]
        if not within:
            raise RefusalError(f"its first step costs more than {self}; raise {' or '.join(self.costs)}")
        return int(within[-1]["step"])

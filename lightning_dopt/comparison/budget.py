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
    rounds: int | None = None
    epochs: int | None = None

    def __post_init__(self) -> None:
        for name in ("steps", "rounds", "epochs"):
            if getattr(self, name) is not None:
                check_int("compare", name, getattr(self, name), 1)
        if all(limit is None for limit in vars(self).values()):
            raise RefusalError("compare(steps=None): a budget is needed; set steps, rounds, epochs, bytes or seconds")
        for name, limit in self.costs.items():
            check_float("compare", name, limit, 0.0, open_low=True, open_high=True)

    def __str__(self) -> str:
        limits = (
            (self.steps, "{:,} steps".format),
            (self.rounds, "{:,} rounds".format),
            (self.epochs, "{:,} epochs".format),
            (self.bytes, as_bytes),
            (self.seconds, as_seconds),
        )
        return " or ".join(written(limit) for limit, written in limits if limit is not None)

    @property
    def costs(self) -> dict[str, float]:
        """The limits of bytes and seconds."""
        return {name: limit for name, limit in vars(self).items() if name in ("bytes", "seconds") and limit is not None}

    def spent(self, point: Point) -> float:
        """Return the largest share of a limit of :attr:`costs` that a run has used."""
        if not self.costs.keys() <= point.keys():
            raise RefusalError("this strategy counts no bytes, so it needs a budget in steps only")
        # Sums of seconds have rounding errors.
        return round(max((point[name] / limit for name, limit in self.costs.items()), default=0.0), 12)

    def affordable_steps(self, run: Callable[[int], Sequence[Point]], has_last_round: bool = False) -> int:
        """Lengthen a trial run until it exceeds the budget, and return the end of its last round within it."""
        steps = FIRST_STEPS
        while True:
            steps = min(steps, self.steps or steps)
            points = run(steps)
            reached = int(points[-1]["step"])  # a run completes its last round
            spent = self.spent(points[-1])
            if spent > 1 or reached >= (self.steps or math.inf) or reached < steps:
                break
            steps = reached
            free_steps = steps - int(min(point["step"] for point in points if self.spent(point) == spent)) + 1
            if self.steps is None and free_steps >= MOST_FREE_STEPS:
                raise RefusalError(f"spends nothing of {self} for {free_steps:,} steps; also set steps, as a limit")
            expected = math.ceil(1.1 * steps / spent) if spent else math.inf
            steps = int(min(max(expected, 2 * steps), 8 * steps))
        room = 1.0
        if has_last_round and spent > 1 and len(points) > 1:
            room -= spent - self.spent(points[-2])  # a shorter run pays that round too
        within = [point for point in points if self.spent(point) <= room]
        if spent > 1 and not has_last_round and points[-1]["upload"]:
            # Steps after the last message would reach the model only through a mean that the budget has not paid.
            paid = within[-1]["upload"] if within else 0
            within = [point for point in within if paid and point["upload"] == paid][:1]
        if not within:
            raise RefusalError(f"its first round costs more than {self}; raise {' or '.join(self.costs)}")
        return int(within[-1]["step"])

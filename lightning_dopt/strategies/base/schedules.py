"""Fit learning-rate schedulers to a run that gets shorter or longer after they were built.

The **position** of a schedule is the same share of its length as the run has done of its epochs.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

from torch.optim.lr_scheduler import ReduceLROnPlateau


def position_of(
    step: int, epochs: float, max_steps: float, max_epochs: float, epoch_steps: float, is_last: bool
) -> float:
    """Return the position of schedules that were built for epochs of ``epoch_steps``. A limit of 0 means that there is none."""
    if not (max_epochs and epoch_steps):
        return step
    max_steps = max_steps or math.inf
    planned = min(max_steps, whole_steps(max_epochs * epoch_steps))
    done = max(step / max_steps, epochs / max_epochs)
    # A schedule may refuse to pass its end, so that is kept for the last step.
    furthest = planned if is_last else planned - 1
    return min(planned * done, furthest) + 1e-6  # its users round it down


def whole_steps(steps: float) -> int:
    """Round a number of steps up, unless it exceeds a whole one only by rounding errors."""
    return math.ceil(steps - 1e-6)


@contextmanager
def out_of_order(schedulers: Iterable[Any]) -> Iterator[None]:
    """Within the block, torch does not warn of a scheduler that takes its first step before its optimizer has."""
    with ExitStack() as stack:
        # Each change of the filters lets Python show all of the script's warnings again.
        if any(getattr(scheduler, "_step_count", None) == 1 for scheduler in schedulers):
            stack.enter_context(warnings.catch_warnings())
            warnings.simplefilter("ignore")
        yield


def is_counting(scheduler: Any) -> bool:
    """Return whether a scheduler depends only on the number of its steps, and shows that number."""
    return hasattr(scheduler, "last_epoch") and not isinstance(scheduler, ReduceLROnPlateau)


def move_to(scheduler: Any, position: int) -> None:
    """Step a scheduler until it has taken so many steps."""
    with out_of_order([scheduler]):
        for _ in range(position - scheduler.last_epoch):
            scheduler.step()


class SchedulerState:
    """The state of a scheduler and its learning rates, by which a step is undone."""

    def __init__(self, scheduler: Any) -> None:
        self._scheduler = scheduler
        self.position: int = scheduler.last_epoch
        self._state = scheduler.state_dict()
        self._lrs = [group["lr"] for group in scheduler.optimizer.param_groups]

    def restore(self) -> None:
        """Return the scheduler to this state."""
        self._scheduler.load_state_dict(self._state)
        for group, lr in zip(self._scheduler.optimizer.param_groups, self._lrs, strict=False):
            group["lr"] = lr


@dataclass
class ManualSchedule:
    """A scheduler that the user's code steps. If it does so within epochs, the scheduler is kept at the run's position."""

    scheduler: Any
    _batches: int = 0
    _moved_at: int | None = None
    _per_batch: float = 0.0
    """Its steps in a batch; 0 until it has moved twice within epochs."""

    def before_batch(self) -> None:
        """Remember the state, in case the user's code moves it too far."""
        self._before = SchedulerState(self.scheduler)

    def after_batch(self, batches: float | None, is_at_edge: bool) -> None:
        """Move it to where one machine would be after so many batches; ``None`` only observes it.

        A step in the first or last batch of an epoch ``is_at_edge``, and may be one that is taken once in each epoch.
        """
        self._batches += 1
        moved = self.scheduler.last_epoch - self._before.position
        if not moved:
            return
        if self._moved_at is not None and not is_at_edge:
            self._per_batch = moved / (self._batches - self._moved_at)
        self._moved_at = self._batches
        if batches is None or not self._per_batch:
            return
        position = math.floor(batches * self._per_batch)
        if position < self.scheduler.last_epoch:
            self._before.restore()
        move_to(self.scheduler, position)

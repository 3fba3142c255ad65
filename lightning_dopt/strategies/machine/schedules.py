"""Fit learning-rate schedulers to a run that gets shorter or longer after they were built.

A script builds its schedule for some length: that of the machines that start together, or else the steps that one machine would
take. The **position** of that schedule is the same share of its length as the run has done of its epochs. So if a second machine
joins a first, the schedulers move twice in each step.
"""

from __future__ import annotations

import hashlib
import itertools
import math
import warnings
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

from torch.optim.lr_scheduler import ReduceLROnPlateau

from lightning_dopt_command.store.calendar import Calendar, LoopReport

_LENGTHS = ("T_max", "total_steps", "total_iters", "t_initial")
"""The attributes in which the schedulers of torch and timm keep their length."""
_PROBED_STEPS = [0, *(2**power for power in range(24))]


def position_at(step: int, calendar: Calendar, own: LoopReport, is_last: bool, factor: float | None = None) -> float:
    """Return the position of this machine's schedules after a step of the run.

    ``factor`` is the epoch that they were built for, in epochs of this machine alone, if they know of other machines.
    """
    epoch_steps = own.epoch_steps * (factor or 1.0)
    # Equal schedules must be at equal positions, also on machines with different amounts of data.
    if factor is None and own.schedule == calendar.script.schedule:
        epoch_steps = calendar.script.epoch_steps
    if not (own.max_epochs and epoch_steps):
        return step
    max_steps = own.max_steps or math.inf
    planned = min(max_steps, whole_steps(own.max_epochs * epoch_steps))
    done = max(step / max_steps, calendar.forecast.epochs_at(step) / own.max_epochs)
    # A schedule may refuse to pass its end, so that is kept for the last step.
    furthest = planned if is_last else planned - 1
    return min(planned * done, furthest) + 1e-6  # its users round it down


def whole_steps(steps: float) -> int:
    """Round a number of steps up, unless it exceeds a whole one only by rounding errors."""
    return math.ceil(steps - 1e-6)


def ends_at(scheduler: Any, steps: float, tolerance: float) -> bool:
    """Return whether a scheduler shows that it was built for about so many steps."""
    parts = getattr(scheduler, "_schedulers", None)
    if parts:  # one after the other, or side by side
        begins = getattr(scheduler, "_milestones", None) or [0]
        return any(
            ends_at(parts[-1], length, tolerance * steps / length) for length in {steps, max(steps - begins[-1], 1)}
        )
    lengths = [getattr(scheduler, name, None) for name in _LENGTHS]
    if any(isinstance(length, int | float) and math.isclose(length, steps, rel_tol=tolerance) for length in lengths):
        return True
    return any(_falls_until(function, steps, tolerance) for function in getattr(scheduler, "lr_lambdas", ()))


def _falls_until(function: Any, steps: float, tolerance: float) -> bool:
    """Return whether a factor falls from its peak until about a step, where it reaches zero or its lowest value."""
    shares = [(1 - tolerance) * part / 8 for part in range(9)]
    try:
        *early, last, after = (float(function(round(share * steps))) for share in (*shares, 1, 1 + tolerance))
    except Exception:  # as in _probe
        return False
    falling = early[early.index(max(early)) :]
    if any(later > earlier for earlier, later in itertools.pairwise(falling)) or not early[-1] > last:
        return False
    return after >= last or early[-1] > 0.0 >= after


def hash_of(schedulers: Iterable[Any]) -> str:
    """Return a hash of new schedulers, which differs between machines if they were built for different lengths."""
    return hashlib.sha256(repr(list(map(_numbers, schedulers))).encode()).hexdigest()[:8]


def _numbers(value: Any) -> Any:
    if isinstance(value, int | float):
        return f"{value:.9g}"
    if isinstance(value, list | tuple):
        return list(map(_numbers, value))
    if isinstance(value, dict):
        return [(str(name), _numbers(part)) for name, part in value.items()]
    if hasattr(value, "optimizer") and hasattr(value, "step"):
        return _numbers(vars(value)), [_probe(function) for function in getattr(value, "lr_lambdas", ())]
    return None


def _probe(function: Any) -> list[str]:
    factors = []
    for step in _PROBED_STEPS:
        try:
            factors.append(f"{float(function(step)):.9g}")
        except Exception:  # the user's function need not be defined beyond its last step
            break
    return factors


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

"""The schedules of a hosted run, which gets shorter or longer with its machines; see :mod:`..base.schedules`.

A script builds its schedule for some length: that of the machines that start together, or else the steps that one machine would
take. So if a second machine joins a first, the schedulers move twice in each step.
"""

from __future__ import annotations

import hashlib
import itertools
import math
from collections.abc import Iterable
from typing import Any

from lightning_dopt.strategies.base.schedules import position_of, probe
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
    epochs = calendar.forecast.epochs_at(step)
    return position_of(step, epochs, own.max_steps, own.max_epochs, epoch_steps, is_last)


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
    except Exception:  # as in probe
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
        return _numbers(vars(value)), [probe(function, _PROBED_STEPS) for function in getattr(value, "lr_lambdas", ())]
    return None

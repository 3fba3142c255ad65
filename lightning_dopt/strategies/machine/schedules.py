"""The schedules of a hosted run, which gets shorter or longer with its machines; see :mod:`..base.schedules`.

A script builds its schedule for some length: that of the machines that start together, or else the steps that one machine would
take. So if a second machine joins a first, the schedulers move twice in each step.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Any

from lightning_dopt.strategies.base.lengths import ends_at as ends_at
from lightning_dopt.strategies.base.lengths import numbers_in_functions as numbers_in_functions
from lightning_dopt.strategies.base.schedules import position_of
from lightning_dopt_command.store.calendar import Calendar, LoopReport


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
        return _numbers(vars(value)), _numbers(numbers_in_functions(value) if hasattr(value, "lr_lambdas") else [])
    return None

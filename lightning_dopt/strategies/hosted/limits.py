"""The options of a Trainer that end a fit or start a validation, in terms of the run's calendar."""

from __future__ import annotations

import math
from typing import Any

from lightning_dopt.checkpoints._private_loops import validation_seconds
from lightning_dopt.lightning import EarlyStopping, Timer
from lightning_dopt.strategies.hosted._private_epochs import seconds_of
from lightning_dopt_command.store.calendar import AT_LIMIT, ON_REQUEST, OUT_OF_TIME, ROUNDING, Calendar


def limits_of(trainer: Any) -> str:
    """Return the options that end a fit, as the user would write them."""
    limits = []
    if trainer.max_steps > 0:
        limits.append(f"max_steps={trainer.max_steps}")
    if trainer.max_epochs > 0:
        limits.append(f"max_epochs={trainer.max_epochs}")
    for callback in trainer.callbacks:
        if isinstance(callback, Timer) and seconds_of(callback) is not None:
            limits.append(f"max_time={seconds_of(callback):g} s")
        elif isinstance(callback, EarlyStopping):
            limits.append(f"EarlyStopping({callback.monitor!r}, patience={callback.patience})")
    return ", ".join(limits) or "no limit"


def reason_to_stop(trainer: Any) -> str:
    """Return why a Trainer has been told to stop."""
    for callback in trainer.callbacks:
        if isinstance(callback, EarlyStopping) and callback.wait_count >= max(callback.patience, 1):
            return AT_LIMIT
        if isinstance(callback, Timer) and (callback.time_remaining() or math.inf) < 0:
            return OUT_OF_TIME
    return ON_REQUEST


def next_validation(trainer: Any, calendar: Calendar, after: int) -> float:
    """Return the step of the first validation after a step; infinite if the present epoch has no further one."""
    if not trainer.enable_validation or validation_seconds(trainer) is not None:
        return math.inf
    interval = trainer.val_check_interval
    # The batches are those of the run's first machine, since others may accumulate a different number.
    steps = interval / calendar.script.step_batches
    if trainer.check_val_every_n_epoch is None:
        return _next_multiple(steps, after)
    epoch = trainer.current_epoch
    if (epoch + 1) % trainer.check_val_every_n_epoch:
        return math.inf

    forecast = calendar.forecast
    last = forecast.step_at(epoch + 1)
    if isinstance(interval, float):
        passed = math.floor((forecast.epochs_at(after) - epoch + ROUNDING) / interval)
        due = forecast.step_at(epoch + (max(passed, 0) + 1) * interval)
    else:
        first = min(forecast.step_at(epoch), after)
        # Further machines may have made the epoch shorter than the interval.
        due = first + _next_multiple(min(steps, max(last - first, 1)), after - first)
    return due if due <= last else math.inf


def _next_multiple(interval: float, after: float) -> int:
    return math.ceil((math.floor(after / interval + ROUNDING) + 1) * interval - ROUNDING)

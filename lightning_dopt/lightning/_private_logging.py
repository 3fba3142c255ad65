"""The private names through which Lightning reduces the values of ``self.log``, and lets callbacks compare clocks."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from contextlib import ExitStack
from types import FrameType
from typing import Any

from torch import Tensor

from lightning_dopt._utils.patch import patched, wrap
from lightning_dopt.lightning import ModelCheckpoint, Timer


class SyncedValue:
    """A number that is logged with ``sync_dist=True`` among all ranks."""

    def __init__(self, result: Any) -> None:
        self._result = result
        meta = result.meta
        self.key = f"{meta.fx}.{meta.name}"
        """The hook, the number of its loader if there are several, and the name."""
        self.name: str = meta.name
        self.operation: str = meta.sync.op

    @property
    def of_step(self) -> Tensor:
        """The value that loggers and callbacks get in this step."""
        return self._result._forward_cache

    @of_step.setter
    def of_step(self, value: Tensor) -> None:
        self._result._forward_cache = value

    def drop_step(self, trainer: Any) -> None:
        """Leave this step without the value. That of an earlier step goes too, so that no code takes it for this one's."""
        self._result._forward_cache = None
        connector = trainer._logger_connector
        for metrics in (connector._callback_metrics, connector._logged_metrics, connector._progress_bar_metrics):
            metrics.pop(self.name, None)
            metrics.pop(self._result.meta.forked_name(True), None)

    @property
    def totals(self) -> list[Tensor]:
        """This rank's part of the epoch's value, and for a mean also its number of samples."""
        if self._result.meta.is_mean_reduction:
            return [self._result.value, self._result.cumulated_batch_size]
        return [self._result.value]

    def end_epoch(self, total: Tensor, samples: Tensor | None = None) -> None:
        """Set the value of the epoch from the reduced :attr:`totals`."""
        self._result._computed = total if samples is None else total / samples


def _is_synced(result: Any) -> bool:
    sync = result.meta.sync
    is_among_all = sync.should and sync.group is None and not sync.rank_zero_only
    return bool(is_among_all and result.is_tensor and not result.meta.enable_graph)


def take_step_values(stack: ExitStack, trainer: Any, take: Callable[[SyncedValue], None]) -> None:
    """Let ``take`` get each such value of a training step, which Lightning then does not reduce."""
    results = trainer.fit_loop.epoch_loop._results

    def update(usual: Callable[..., None], key: str, *arguments: Any) -> None:
        result = results[key]
        if not (result.meta.on_step and _is_synced(result)):
            usual(key, *arguments)
            return
        with patched(result.meta.sync, _fn=lambda value: value):
            usual(key, *arguments)
        take(SyncedValue(result))

    wrap(stack, results, "update_metrics", update)


def take_epoch_values(
    stack: ExitStack,
    trainer: Any,
    take: Callable[[list[SyncedValue]], object],
    end: Callable[[list[SyncedValue]], None],
) -> None:
    """Hand over the values of an epoch or a validation together, where Lightning would reduce them one by one.

    Args:
        stack: Undoes the change.
        trainer: The Trainer of the fit.
        take: Gets them whenever one is needed that has not been reduced.
        end: Gets them once after the hooks at the end of each epoch and validation, also if there are none.
    """

    def of_epoch(results: Any) -> list[Any]:
        return [each for each in results.values() if each.meta.on_epoch and not each.has_reset and _is_synced(each)]

    def metrics(usual: Any, on_step: bool) -> Any:
        if not on_step:
            results = of_epoch(usual.__self__)
            if any(result._computed is None for result in results):
                take(list(map(SyncedValue, results)))
        return usual(on_step)

    def on_epoch_end(usual: Callable[[], None]) -> None:
        end(list(map(SyncedValue, of_epoch(trainer._results))))
        usual()

    loop = trainer.fit_loop.epoch_loop
    for results in (loop._results, loop.val_loop._results):
        wrap(stack, results, "metrics", metrics)
    wrap(stack, trainer._logger_connector, "on_epoch_end", on_epoch_end)


def around_step_row(stack: ExitStack, trainer: Any, call: Callable[[Callable[[], None]], None]) -> None:
    """Let ``call`` run after the last hook of each training batch. It gets the function with which Lightning writes its row."""
    wrap(stack, trainer._logger_connector, "update_train_step_metrics", call)


def row_is_due(trainer: Any) -> bool:
    """Return whether the count of steps asks for a row after this batch. Lightning also writes one if ``should_stop`` is set."""
    period = trainer.log_every_n_steps
    is_due = period > 0 and (trainer.fit_loop.epoch_loop._batches_that_stepped + 1) % period == 0
    accumulates = trainer.lightning_module.automatic_optimization and trainer.fit_loop._should_accumulate()
    return bool(is_due or trainer.fast_dev_run) and not accumulates


def clock_question(caller: FrameType) -> tuple[object, float, bool] | None:
    """Recognize the broadcast in which ``Timer`` or ``ModelCheckpoint`` asks whether its time is up.

    Returns:
        The callback, the seconds that it has left, and the answer that means "time is up"; ``None`` for any other caller.
    """
    if caller.f_code is Timer._check_time_remaining.__code__:
        timer = caller.f_locals["self"]
        return timer, timer.time_remaining(), True
    if caller.f_code is ModelCheckpoint.on_train_batch_end.__code__:
        saver = caller.f_locals["self"]
        passed = time.monotonic() - (saver._last_time_checked or 0.0)
        return saver, saver._train_time_interval.total_seconds() - passed, False
    return None


def seconds_until_validation(trainer: Any) -> float | None:
    """Return the time until the next validation on this rank's clock; ``None`` unless ``val_check_interval`` is a time."""
    interval = getattr(trainer, "_val_check_time_interval", None)
    if interval is None or not trainer.enable_validation:
        return None
    return float(trainer._last_val_time + interval - time.monotonic())


def take_validation_clock(stack: ExitStack, trainer: Any) -> Callable[[], None]:
    """Keep Lightning from asking this rank's clock. Return a function that declares ``val_check_interval`` as passed."""
    passed_since: float | None = None

    def declare_passed() -> None:
        nonlocal passed_since
        passed_since = trainer._last_val_time

    def should_validate(usual: Callable[..., bool], *arguments: Any) -> bool:
        has_passed = passed_since == trainer._last_val_time
        with patched(trainer, _val_check_time_interval=0.0 if has_passed else math.inf):
            return usual(*arguments)

    wrap(stack, trainer.fit_loop.epoch_loop, "_should_check_val_fx", should_validate)
    return declare_passed

"""The private names through which Lightning reduces the values of ``self.log``, and lets callbacks compare clocks."""

from __future__ import annotations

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
        self.names = {meta.name, meta.forked_name(True)}
        """The names of a step's value in ``callback_metrics``."""
        self.operation: str = meta.sync.op

    @property
    def of_step(self) -> Tensor:
        """The value that loggers and callbacks get in this step."""
        return self._result._forward_cache

    @of_step.setter
    def of_step(self, value: Tensor) -> None:
        self._result._forward_cache = value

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


def take_epoch_values(stack: ExitStack, trainer: Any, take: Callable[[list[SyncedValue]], None]) -> None:
    """Let ``take`` get the values of an epoch or a validation together, where Lightning would reduce them one by one."""

    def metrics(usual: Any, on_step: bool) -> Any:
        if not on_step:
            results = [result for _, result in usual.__self__.valid_items() if result.meta.on_epoch]
            due = [SyncedValue(result) for result in results if result._computed is None and _is_synced(result)]
            if due:
                take(due)
        return usual(on_step)

    loop = trainer.fit_loop.epoch_loop
    for results in (loop._results, loop.val_loop._results):
        wrap(stack, results, "metrics", metrics)


def after_batch_hooks(stack: ExitStack, trainer: Any, call: Callable[[], None]) -> None:
    """Let ``call`` run after the last hook of each training batch, before Lightning writes its row."""

    def write_row(usual: Callable[[], None]) -> None:
        call()
        usual()

    wrap(stack, trainer._logger_connector, "update_train_step_metrics", write_row)


def publish(trainer: Any, values: list[SyncedValue]) -> None:
    """Replace the copies that Lightning has made of some values of the last training step."""
    names = {name for value in values for name in value.names}
    metrics = trainer.fit_loop.epoch_loop._results.metrics(True)
    connector = trainer._logger_connector
    copies = {
        "callback": connector._callback_metrics,
        "log": connector._logged_metrics,
        "pbar": connector._progress_bar_metrics,
    }
    for kind, copy in copies.items():
        copy.update({name: value for name, value in metrics[kind].items() if name in names})


def writes_row(trainer: Any) -> bool:
    """Return whether Lightning writes a row for the present training batch."""
    if not (trainer._logger_connector.should_update_logs or trainer.fast_dev_run):
        return False
    return not (trainer.lightning_module.automatic_optimization and trainer.fit_loop._should_accumulate())


def save_periods(trainer: Any) -> list[int]:
    """Return the ``every_n_train_steps`` of the callbacks that have it."""
    periods = [getattr(callback, "_every_n_train_steps", 0) for callback in trainer.checkpoint_callbacks]
    return [period for period in periods if period]


def clock_question(caller: FrameType) -> tuple[object, float, bool] | None:
    """Recognize the broadcast in which ``Timer`` or ``ModelCheckpoint`` asks whether its time is up.

    Returns:
        The callback, the seconds that it has left, and the answer that means "not yet"; ``None`` for any other caller.
    """
    if caller.f_code is Timer._check_time_remaining.__code__:
        timer = caller.f_locals["self"]
        return timer, timer.time_remaining(), False
    if caller.f_code is ModelCheckpoint.on_train_batch_end.__code__:
        saver = caller.f_locals["self"]
        passed = time.monotonic() - (saver._last_time_checked or 0.0)
        return saver, saver._train_time_interval.total_seconds() - passed, True
    return None

"""The values of ``self.log(..., sync_dist=True)`` cross the link together, and those of steps only when they are read."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from typing import Any

import torch
from torch import Tensor

from lightning_dopt.comm import SyncError, direct, plain
from lightning_dopt.lightning import EarlyStopping, ModelCheckpoint, _private_logging
from lightning_dopt.lightning._private_logging import SyncedValue


class LoggedValues:
    """Reduces the logged values of one fit.

    The value of a step is exact if a logger writes it, or if a checkpoint, a validation or the end of an epoch follows. In other
    steps all ranks see the last exact value, so that none takes a branch alone.

    Args:
        trainer: The Trainer of the fit.
        store: A key-value store of all ranks, with keys of this fit only.
        name_failed_rank: Makes a context in which errors of communication name the missing rank.
    """

    def __init__(
        self, trainer: Any, store: Any, name_failed_rank: Callable[[str], AbstractContextManager[None]]
    ) -> None:
        self.defers = False
        """Whether the values of steps may wait."""
        self._trainer = trainer
        self._store = store
        self._name_failed_rank = name_failed_rank
        self._pending: dict[str, tuple[SyncedValue, Tensor]] = {}
        """This rank's latest values that have not been reduced."""
        self._shown: dict[str, Tensor] = {}
        self._is_exact = True
        """Whether the rest of this batch reduces each value at once. The first batch has no earlier values to show."""
        self._monitored = _read_in_any_step(trainer)
        self._save_periods = _private_logging.save_periods(trainer)
        self._patches = ExitStack()
        _private_logging.take_step_values(self._patches, trainer, self._on_step_value)
        _private_logging.take_epoch_values(self._patches, trainer, self._on_epoch_values)
        _private_logging.after_batch_hooks(self._patches, trainer, self._after_batch)

    def close(self) -> None:
        """Leave the values to Lightning."""
        self._patches.close()

    # ------------------------------------------------------------------ steps

    def _on_step_value(self, value: SyncedValue) -> None:
        if self._is_exact or not self.defers or value.names & self._monitored:
            self._pending.pop(value.key, None)
            value.of_step = self._trainer.strategy.reduce(value.of_step, reduce_op=value.operation)
            self._shown[value.key] = value.of_step
            return
        self._pending[value.key] = (value, value.of_step)
        if value.key not in self._shown:
            self._shown[value.key] = self._first_of_any_rank(value)
        value.of_step = self._shown[value.key]

    def _first_of_any_rank(self, value: SyncedValue) -> Tensor:
        """Return one value of a new name for all ranks. A collective would hang if a name depends on a rank's batch."""
        with self._name_failed_rank("reduction of a metric"):
            first = self._store.compare_set(f"logged/{value.key}", "", repr(value.of_step.item()))
        return torch.full_like(value.of_step, float(first))

    @property
    def is_due(self) -> bool:
        """Whether :meth:`before_callbacks` has something to do after this batch."""
        return bool(self._shown) and (self._saves or _private_logging.writes_row(self._trainer))

    @property
    def _saves(self) -> bool:
        return any(self._trainer.global_step % period == 0 for period in self._save_periods)

    def before_callbacks(self) -> None:
        """Give the hooks at the end of a batch exact values, if the batch is written or saved. Collective."""
        if self._saves:
            self.before_save()
        elif self.is_due:
            self.reduce()

    def before_save(self) -> None:
        """Make all values of this batch exact, also those that its remaining hooks log. Collective."""
        self.reduce()
        self._is_exact = True

    def _after_batch(self) -> None:
        self._is_exact = False
        if self._pending and _private_logging.writes_row(self._trainer):
            self.reduce()

    def reduce(self) -> None:
        """Reduce the latest values of steps, if any have waited. Collective."""
        pending, self._pending = self._pending, {}
        if not pending:
            return
        reports = self._gather({key: own.item() for key, (_, own) in pending.items()})
        for key, (value, own) in pending.items():
            numbers = [report[key] for report in reports if key in report]
            value.of_step = self._shown[key] = _reduced(numbers, value.operation, own)
        _private_logging.publish(self._trainer, [value for value, _ in pending.values()])

    # ------------------------------------------------------------------ epochs

    def _on_epoch_values(self, values: list[SyncedValue]) -> None:
        reports = self._gather([total.item() for value in values for total in value.totals])
        if len({len(report) for report in reports}) > 1:
            raise SyncError("ranks have logged different metrics with sync_dist=True; log the same names on all ranks")
        columns = map(list, zip(*reports, strict=True))
        for value in values:
            value.end_epoch(*(_reduced(next(columns), value.operation, total) for total in value.totals))

    def _gather(self, numbers: Any) -> list[Any]:
        with self._name_failed_rank("reduction of a metric"):
            return plain.all_gather(numbers)


def _reduced(numbers: list[float], operation: str, like: Tensor) -> Tensor:
    values = torch.tensor(numbers, dtype=like.dtype, device="cpu")
    return direct.fold(values.unbind(), operation).to(like.device)


def _read_in_any_step(trainer: Any) -> set[str]:
    """Return the names that a scheduler or a callback monitors, unless it is known to read them only when they are exact."""
    readers = [config for config in trainer.lr_scheduler_configs if config.interval == "step"]
    for callback in trainer.callbacks:
        hook = type(callback).on_train_batch_end
        known = [kind for kind in (ModelCheckpoint, EarlyStopping) if isinstance(callback, kind)]
        if not any(hook is kind.on_train_batch_end for kind in known):
            readers.append(callback)
    monitors = [getattr(reader, "monitor", None) for reader in readers]
    return {name for name in monitors if isinstance(name, str)}

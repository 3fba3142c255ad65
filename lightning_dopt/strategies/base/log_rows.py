"""Put the package's metrics into the rows that the module logs, since libraries make tables of their logs."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor

from lightning_dopt.lightning import LightningModule, _private

_TOTAL = "comm/total_bytes"


class LogRows:
    """Stands between Lightning and the loggers during one fit.

    Each step for which the module logs gets our latest values once, in the row of its validation if there is one.
    They have rows of their own only if the module logs nothing, or if a callback has ``feeds_report``.

    Args:
        trainer: Trainer of the fit.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self.latest: dict[str, Tensor] = {}
        """Our metrics, by name."""
        self._feeds_report = any(getattr(callback, "feeds_report", False) for callback in trainer.callbacks)
        self._written_step: int | None = None
        self._written_names: set[str] = set()
        self._module_names: set[str] = set()
        self._has_step_rows = False
        self._validation_logs: bool | None = None
        """Whether the module has logged in its last validation; ``None`` before the first."""
        self._waits_for_validation = False
        self._is_module_silent = False
        self._held: dict[int, dict[str, float]] = {}
        """Our own rows by step, until it is known whether the module logs any."""
        self._undo = ExitStack()
        _private.around_log_rows(self._undo, trainer, self._on_row)

    def _on_row(self, write: Callable[..., None], metrics: Mapping[str, Any], step: int | None = None) -> None:
        trainer = self._trainer
        if step is not None or not trainer.loggers:  # the batches of a validation count steps of their own
            write(metrics, step)
            return
        ours = {name: value for name, value in metrics.items() if name in self.latest}
        theirs = {name: value for name, value in metrics.items() if name not in ours}
        is_step_row = _private.logs_batch(trainer)
        if trainer.validating:
            self._validation_logs = bool(theirs)
            self.latest |= ours  # now they are means over the ranks
        has_rows = self._feeds_report or (self._is_module_silent and not self._module_names)
        if theirs or (ours and has_rows) or self._waits_for_validation:
            write(theirs | self._added(theirs, is_step_row))
            self._module_names.update(theirs)
        elif ours and not self._module_names:
            self._held[_private.logged_step(trainer)] = self._as_row(self.latest)

        ends_epoch = not is_step_row and not trainer.validating
        awaits_first_validation = trainer.enable_validation and self._validation_logs is None
        if ends_epoch and not awaits_first_validation:
            self._write_held_rows()

    def _added(self, theirs: Mapping[str, Any], is_step_row: bool) -> dict[str, Tensor]:
        """Return our part of a row."""
        step = _private.logged_step(self._trainer)
        self._has_step_rows |= is_step_row
        has_validation_rows = self._validation_logs is not False or not theirs
        self._waits_for_validation = is_step_row and has_validation_rows and _private.validates_next(self._trainer)
        if self._waits_for_validation or step == self._written_step:
            return {}
        self._written_step = step
        # In a table with one row for each epoch, a column that begins later would be shorter than all others.
        is_table = bool(theirs) and not self._has_step_rows and theirs.keys() <= self._module_names
        if not is_table:
            self._written_names.update(self.latest)
        return {name: value for name, value in self.latest.items() if name in self._written_names}

    def _as_row(self, metrics: Mapping[str, Tensor]) -> dict[str, float]:
        return {name: float(value) for name, value in metrics.items()} | {"epoch": self._trainer.current_epoch}

    def _write_held_rows(self) -> None:
        """Decide whether the module logs nothing, and if so write our rows."""
        held, self._held = self._held, {}
        # A short epoch may end before the first step that Lightning writes.
        has_logged = self._module_names or _private.logged_names(self._trainer) - self.latest.keys()
        self._is_module_silent = not has_logged
        if self._is_module_silent:
            for step, row in held.items():
                self._write(row, step)

    def _write(self, row: dict[str, float], step: int) -> None:
        self._written_step = step
        for logger in self._trainer.loggers:
            logger.log_metrics(row, step=step)

    def end(self, total: int) -> None:
        """Log all bytes at the end of training, with the last mean and checkpoints. ``self.log`` cannot be used there."""
        trainer = self._trainer
        self._write_held_rows()
        trainer.callback_metrics[_TOTAL] = trainer.logged_metrics[_TOTAL] = self.latest[_TOTAL] = exact(total)
        if self._is_module_silent and not self._feeds_report:
            self._write(self._as_row(self.latest), _private.logged_step(trainer))
            return
        for logger in trainer.loggers:
            # The logger of a library may make a table, in which one longer column is an error.
            takes_any_row = type(logger).__module__.partition(".")[0] in ("lightning", "pytorch_lightning")
            if takes_any_row or self._feeds_report:
                logger.log_metrics({_TOTAL: float(total)}, step=max(0, trainer.global_step - 1))

    def on_exception(self) -> None:
        """Write the rows of a run that ends in its first epoch."""
        self._write_held_rows()

    def close(self) -> None:
        """Leave the loggers to Lightning."""
        self._undo.close()


def note(module: LightningModule, numbers: Mapping[str, float]) -> None:
    """Keep metrics of the package for the next row of the log."""
    if (rows := rows_of(module)) is not None:
        rows.latest |= {name: exact(number) for name, number in numbers.items()}


def log(module: LightningModule, numbers: Mapping[str, float | Tensor], **options: Any) -> None:
    """Keep them likewise, and give them to callbacks, with options of ``self.log``."""
    if (rows := rows_of(module)) is not None:
        for name, number in numbers.items():
            rows.latest[name] = number if isinstance(number, Tensor) else exact(number)
            log_as_lightning(module, name, rows.latest[name], **options)


def log_as_lightning(module: LightningModule, name: str, value: Any, **options: Any) -> None:
    """Call Lightning's own ``log``. A library's override may take other options, rename the metric, or add a collective."""
    if not module.trainer.barebones:  # its warning would blame the module
        LightningModule.log(module, name, value, batch_size=1, **options)


def rows_of(module: LightningModule) -> LogRows | None:
    """Return the rows of a module's fit; ``None`` before training starts, and with ``log_metrics=False``."""
    return getattr(module.trainer.strategy, "log_rows", None)


def exact(number: float) -> Tensor:
    """A number for a log in double precision; single precision cannot count beyond 16 million bytes."""
    return torch.scalar_tensor(number, dtype=torch.float64)

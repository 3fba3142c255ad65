"""The time and the last validation of a run of ``dopt fit``, for ``dopt report`` and the last lines."""

from __future__ import annotations

import re
import time
from typing import Any

from lightning_dopt.callbacks.comm_report import CommReport, log_facts
from lightning_dopt.callbacks.run_state import ledger_of
from lightning_dopt.cli.report_page.logs import TIME
from lightning_dopt.lightning import Callback, LightningModule
from lightning_dopt.lightning._private import logged_step, writes_logs
from lightning_dopt.strategies.base.losses import is_of_validation, loss_name, scalar

_KEY = "lightning_dopt.run_log"
"""Entry of a checkpoint. With a ``state_dict`` a Trainer without this callback would warn when it resumes."""
_ACCURACY = re.compile(r"(?<![a-z])acc(uracy)?(?![a-z])", re.IGNORECASE)


class RunLog(Callback):
    """Logs time and latencies wherever Lightning logs, and keeps the first and the last validation, also over a resume.

    It writes to the loggers directly. So ranks exchange nothing, and monitors and ``callback_metrics`` stay as they are.
    """

    feeds_report = True

    def __init__(self) -> None:
        self.validation: dict[str, Any] | None = None
        """Name, value and step of the last validation loss, and the accuracies by name."""
        self.untrained: dict[str, float | None] = {}
        """Loss and accuracies of a validation before the first step, by name."""
        self._latencies_before = 0
        self._before = 0.0
        self._started: float | None = None
        self._logs = self._is_untrained = False
        self._logged = -1

    @property
    def elapsed(self) -> float:
        """Seconds of training."""
        return self._before + (0.0 if self._started is None else time.monotonic() - self._started)

    def on_save_checkpoint(self, trainer: Any, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        """Save the time and the last validation, which the module may have repeated for its final model."""
        if self.validation is not None and self.validation["step"] == trainer.global_step:
            self._keep_validation(trainer, trainer.global_step)
        checkpoint[_KEY] = {
            "elapsed_s": self.elapsed,
            "validation": self.validation,
            "untrained": self.untrained,
            "latencies": self._latencies(trainer),
        }

    def on_load_checkpoint(self, trainer: Any, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        """Continue from a checkpoint."""
        if saved := checkpoint.get(_KEY):
            self._before, self._started = saved["elapsed_s"], None
            self.validation = saved["validation"]
            self.untrained = saved.get("untrained", {})
            self._latencies_before = saved.get("latencies", 0)

    def on_train_start(self, trainer: Any, pl_module: LightningModule) -> None:
        """Start the clock. ``CommReport`` logs the same and more."""
        self._started = time.monotonic()
        self._is_untrained = not trainer.global_step  # a machine that joins a run moves to its step after this hook
        if getattr(getattr(pl_module, "history", None), "rows_have_changed", False):
            self.untrained = {}  # the recipe has measured that on other rows
        self._logs = trainer.is_global_zero and not any(isinstance(each, CommReport) for each in trainer.callbacks)
        if self._logs:
            log_facts(trainer, pl_module)

    def on_train_batch_start(self, trainer: Any, pl_module: LightningModule, *_: Any) -> None:
        """Keep the results of a validation that the module has run by itself before training."""
        if self._is_untrained:
            self._is_untrained = False
            self._keep_validation(trainer, step=0)

    def on_train_batch_end(self, trainer: Any, pl_module: LightningModule, *_: Any) -> None:
        """Log the time with the training metrics."""
        if self._logs and writes_logs(trainer):
            self._log(trainer, logged_step(trainer))

    def on_validation_end(self, trainer: Any, pl_module: LightningModule) -> None:
        """Keep the loss, and log the time with it."""
        if trainer.sanity_checking:
            return
        self._keep_validation(trainer, trainer.global_step)
        self._log(trainer, logged_step(trainer))

    def on_train_epoch_end(self, trainer: Any, pl_module: LightningModule) -> None:
        """Log the time with the metrics of the epoch."""
        if logged_step(trainer) - 1 > self._logged:
            self._log(trainer, logged_step(trainer) - 1)

    def on_fit_end(self, trainer: Any, pl_module: LightningModule) -> None:
        """Take the loss of the final model, if the module has validated it when training ended."""
        metrics = trainer.callback_metrics
        name = loss_name(metrics, validation=True)
        if name and (self.validation is None or self.validation["value"] != scalar(metrics[name])):
            self._keep_validation(trainer, trainer.global_step)

    def _keep_validation(self, trainer: Any, step: int) -> None:
        metrics = trainer.callback_metrics
        name = loss_name(metrics, validation=True)
        if name is None:
            return
        loss = scalar(metrics[name])
        accuracies = {key: scalar(metrics[key]) for key in metrics if is_of_validation(key) and _ACCURACY.search(key)}
        self.validation = {"name": name, "value": loss, "step": step, "accuracies": accuracies}
        if not step:
            self.untrained = {name: loss, **accuracies}

    def _latencies(self, trainer: Any) -> int:
        ledger = ledger_of(trainer)
        if ledger is None:
            return 0
        return self._latencies_before + ledger.latencies

    def _log(self, trainer: Any, step: int) -> None:
        self._logged = step
        metrics = {TIME: self.elapsed}
        if ledger_of(trainer) is not None:
            metrics["comm/latencies"] = self._latencies(trainer)
        for logger in trainer.loggers if self._logs else ():
            logger.log_metrics(metrics, step=step)

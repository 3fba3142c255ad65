"""Calls the rounds of a site between Lightning's batches."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

from torch import Tensor
from torch.optim.lr_scheduler import ReduceLROnPlateau
from torchmetrics import Metric
from typing_extensions import override

from lightning_dopt.lightning import Callback, EarlyStopping, LightningModule, Trainer, rank_zero_info
from lightning_dopt.lightning._private import logs_batch, unwrap_optimizer
from lightning_dopt.strategies.base import log_rows
from lightning_dopt.strategies.base.losses import validation_loss
from lightning_dopt.strategies.hosted.epochs import HostedLoop
from lightning_dopt.strategies.hosted.metrics import _private, merging
from lightning_dopt.strategies.hosted.metrics.shared import SharedMetrics
from lightning_dopt.strategies.machine.accounting import BEFORE_FIRST_SYNC
from lightning_dopt.strategies.machine.batches import count_of, length_of
from lightning_dopt.strategies.machine.features.metrics import MetricSharing
from lightning_dopt.strategies.machine.features.reporter import StatusReports, add_validation
from lightning_dopt.strategies.machine.rounds import SiteRounds


class RoundsCallback(Callback):
    """The first callback of a site's fit, on every rank.

    Args:
        rounds: The rounds of the site.
        loop: Their loop.
    """

    def __init__(self, rounds: SiteRounds, loop: HostedLoop) -> None:
        self.rounds = rounds
        self.loop = loop
        self._metrics: SharedMetrics | None = None
        self._has_started = False
        self._logged: dict[str, float] = {}
        self._sanity_check = ExitStack()
        self._staying = ""
        """The name of a metric that the sanity check has computed, and that must stay on this machine."""
        self._has_noted_model = False

    def _shared_metrics(self, trainer: Trainer) -> SharedMetrics | None:
        """Start to share metrics at the first call. The run is joined only after all ``on_train_start``. Collective."""
        if not self._has_started and self.rounds.features:
            self._has_started = True
            self._count_scores_once(trainer)
            if (sharing := self.rounds.feature(MetricSharing)) is not None:
                self._metrics = SharedMetrics(trainer, sharing)
                if self._staying:
                    self._metrics.refuse_early(self._staying)
            elif self.rounds.options.has_launcher:
                rank_zero_info("With closer=..., metrics and the best checkpoint cover this machine only")
        return self._metrics

    def _count_scores_once(self, trainer: Trainer) -> None:
        def is_of_validation(name: str | None) -> bool:
            return name is None or name not in _private.logged_in_training(trainer, {name})

        def follows_validation(scheduler: Any) -> bool:
            return any(c.scheduler is scheduler and is_of_validation(c.monitor) for c in trainer.lr_scheduler_configs)

        count_once = self.rounds.validations.count_once
        count_once(ReduceLROnPlateau, "step", follows_validation)
        count_once(EarlyStopping, _private.STOPPING_CHECK, lambda stopper: is_of_validation(stopper.monitor))

    def _watch_sanity_check(self, trainer: Trainer) -> None:
        def note(metric: Metric) -> bool:
            if not logs_batch(trainer) and merging.must_stay(trainer, metric):
                self._staying = merging.name_of(trainer, metric)
            return False

        _private.replace_sync(self._sanity_check, note)
        _private.after_validation(self._sanity_check, trainer, self._sanity_check.close)

    def _close_metrics(self, may_test: bool) -> None:
        self._sanity_check.close()
        metrics, self._metrics = self._metrics, None
        if metrics is not None:
            metrics.close(may_test)

    @override
    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int) -> None:
        """Before the first batch of a step, skip the steps that this site has no time for."""
        if not self.rounds.active:
            return
        if metrics := self._shared_metrics(trainer):
            metrics.publish_scores()
        # The module may have validated by itself before the first step.
        if trainer.global_step == 0:
            add_validation(self.rounds, trainer.callback_metrics)
        self.rounds.before_step(may_skip=pl_module.automatic_optimization)
        self.loop.before_batch()
        self.rounds.add_samples(count_of(pl_module, batch), length_of(batch))

    @override
    def on_before_optimizer_step(self, trainer: Trainer, pl_module: LightningModule, optimizer: Any) -> None:
        """Look for weights that the forward pass has written."""
        if self.rounds.active and pl_module.automatic_optimization:
            self.rounds.before_update(unwrap_optimizer(optimizer))

    @override
    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, outputs: Any, *_: Any) -> None:
        """After an optimizer step, send or apply what is due."""
        if not self.rounds.active:
            return
        loss = outputs.get("loss") if isinstance(outputs, dict) else outputs
        if isinstance(loss, Tensor):
            self.rounds.add_loss(loss, trainer.accumulate_grad_batches)  # Lightning has divided the loss
        self.loop.after_batch()
        if self.rounds.after_step(ends=self.loop.in_last_batch):
            self._log_changes(pl_module)
        elif not self.rounds.numbers:
            log_rows.note(pl_module, BEFORE_FIRST_SYNC)

    def _log_changes(self, module: LightningModule) -> None:
        """Log only the counts that have changed, since a GPU idles meanwhile. Lightning keeps the others until the epoch ends."""
        changed = {name: number for name, number in self.rounds.numbers.items() if self._logged.get(name) != number}
        log_rows.log(module, changed, on_epoch=False)
        self._logged = self.rounds.numbers

    @override
    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Take what the following hooks put into buffers for assigned values."""
        self._logged = {}
        if self.rounds.active:
            self.rounds.assigned.leave_steps()

    @override
    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Validate the run's model; the strategy restores this site's weights after all callbacks."""
        self.rounds.before_validation()
        self._has_noted_model = False
        if trainer.sanity_checking:
            self._watch_sanity_check(trainer)
        elif metrics := self._shared_metrics(trainer):
            metrics.begin_validation()

    @override
    def on_validation_batch_start(self, *_: Any, **__: Any) -> None:
        """Name the validated weights, once all callbacks have had their turn to swap in others."""
        if not self._has_noted_model:
            self._has_noted_model = True
            if self.rounds.note_validated_model() and self._metrics is not None:
                self._metrics.refuse_own_weights()

    @override
    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Agree on the best checkpoint, and let the last reading have a validation that the module runs after this hook."""
        if metrics := self._shared_metrics(trainer):
            metrics.finish()
        self._close_metrics(may_test=True)
        before = validation_loss(trainer.callback_metrics)

        def report() -> None:
            loss = validation_loss(trainer.callback_metrics)
            if loss != before:
                add_validation(self.rounds, trainer.callback_metrics)

        if (reports := self.rounds.feature(StatusReports)) is not None:
            reports.before_last = report

    @override
    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Report the loss, over the data of all machines if they share their metrics."""
        if trainer.sanity_checking:
            return
        values: dict[str, Any] = dict(trainer.callback_metrics)
        if self._metrics is not None:
            values |= self._metrics.before_monitors()
        add_validation(self.rounds, values)

    @override
    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        """Let no other machine wait for this one's metrics."""
        self._close_metrics(may_test=False)

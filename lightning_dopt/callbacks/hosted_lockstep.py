"""The self-check and the best checkpoint of a fit under ``dopt host --lockstep``."""

from __future__ import annotations

import secrets
import sys
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

from typing_extensions import override

from lightning_dopt._utils.patch import wrap
from lightning_dopt.lightning import Callback, LightningModule
from lightning_dopt.processes import launcher
from lightning_dopt.sites.features.outcome.observations import Observations, Report
from lightning_dopt.sites.features.outcome.verdict import Judge
from lightning_dopt.strategies.hosted.metrics.best import copy_to_machines
from lightning_dopt.strategies.machine.features.self_check import OBSERVED_PASSES, described
from lightning_dopt.strategies.machine.samples import TRAINED, SampleWatch


class LockstepCheck(Callback):
    """Lets each rank take the part that a machine has in the self-check. Creating it is collective."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._key = trainer.strategy.broadcast(secrets.token_hex(16))
        self._samples = SampleWatch(self._key)
        self._judge = Judge(trainer.global_rank, is_lockstep=True)
        self._own = Observations(Report(f"{launcher.site_name()} (rank {trainer.global_rank})"))
        self._first_samples: str | None = None
        self._epochs = 0
        self._patches = ExitStack()
        self._samples.training.switch(True)  # workers read ahead before the first epoch
        self._samples.attach(trainer, self._patches)
        self._samples.reloads = False  # all ranks have their first validation in the same epoch
        wrap(self._patches, trainer.strategy, "on_train_end", self._after_last_hooks)

    @override
    def on_train_epoch_start(self, trainer: Any, pl_module: LightningModule) -> None:
        self._samples.training.switch(self._epochs < OBSERVED_PASSES)
        if self._epochs == 1:
            self._compare()
        self._epochs += 1

    @override
    def on_train_batch_start(self, trainer: Any, pl_module: LightningModule, batch: Any, batch_idx: int) -> None:
        if self._first_samples is None:
            self._first_samples = self._samples.first_samples(batch, 0)

    @override
    def on_validation_end(self, trainer: Any, pl_module: LightningModule) -> None:
        if not (trainer.sanity_checking or self._own.has_validated):
            report = replace(self._own.report, validation=frozenset(self._samples.take_validation().tolist()))
            self._own = replace(self._own, report=report, has_validated=True)

    def _after_last_hooks(self, original: Callable[[], None]) -> None:
        original()
        trainer = self._trainer
        if not trainer.strategy.interrupted:
            copy_to_machines(trainer)
            state = trainer.lightning_module.state_dict()
            self._compare(record="last", state={name: described(value, self._key) for name, value in state.items()})
            self._say(self._judge.verdict.in_words())

    def _compare(self, **values: Any) -> None:
        """Judge the reports of all ranks, and say what any of them has found. Collective."""
        strategy = self._trainer.strategy
        verdict = self._judge.verdict
        known = set(verdict.findings)
        trained = self._own.trained.union(self._samples.training.take(TRAINED).tolist())
        for _ in ("observations", "findings"):
            report = replace(
                self._own.report, first_samples=self._first_samples or "", findings=verdict.findings, **values
            )
            self._own = replace(self._own, report=report, trained=trained)
            texts = strategy.gather(report.encode().decode())
            del texts[strategy.global_rank]
            others = {rank: parsed for rank, text in texts.items() if (parsed := Report.parse(text.encode()))}
            self._judge.judge(self._own, others)
        for kind in sorted(verdict.findings.keys() - known):
            self._say(f"self-check: {verdict.findings[kind]}")

    def _say(self, line: str) -> None:
        # Lightning's own messages appear on the first machine only.
        if self._trainer.local_rank == 0:
            print(line, file=sys.stderr, flush=True)

    @override
    def on_exception(self, trainer: Any, pl_module: LightningModule, exception: BaseException) -> None:
        self.teardown(trainer, pl_module, "fit")

    @override
    def teardown(self, trainer: Any, pl_module: LightningModule, stage: str) -> None:
        self._patches.close()
        trainer.callbacks = [each for each in trainer.callbacks if each is not self]

"""The callbacks that each fit with fixed ranks gets under ``dopt host`` and ``dopt join``."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from typing_extensions import override

from lightning_dopt.callbacks.hosted_lockstep import LockstepCheck
from lightning_dopt.callbacks.run_status import RunStatus
from lightning_dopt.comm import relayed
from lightning_dopt.lightning import Callback, LightningModule
from lightning_dopt.processes import launcher
from lightning_dopt.strategies.machine import comparison
from lightning_dopt.strategies.restarts.best import BestScores
from lightning_dopt.strategies.restarts.fixed_ranks import RanksRestart
from lightning_dopt.strategies.slow_link import SlowLinkStrategy
from lightning_dopt_command import readings


def add_callbacks(trainer: Any) -> None:
    """Give a Trainer the callbacks for the fit that begins, in place of those that a failed fit has left. Collective."""
    ours = _SameScript | _LauncherStatus | RanksRestart | BestScores
    trainer.callbacks = [each for each in trainer.callbacks if not isinstance(each, ours)]
    trainer.callbacks += [_SameScript(), _LauncherStatus()]
    if launcher.is_lockstep() and isinstance(trainer.strategy, SlowLinkStrategy):
        trainer.callbacks.append(LockstepCheck(trainer))
    RanksRestart(trainer, launcher.begin_fit()).attach()


class _SameScript(Callback):
    """Compares the machines before the first step."""

    @override
    def on_fit_start(self, trainer: Any, pl_module: LightningModule) -> None:
        def gather(value: Any) -> list[Any]:
            return list(trainer.strategy.gather(value).values())

        trainer.callbacks = [each for each in trainer.callbacks if each is not self]
        relayed.forbid_pickles()  # the script has made its optimizers
        comparison.refuse_unequal_machines(pl_module, trainer.optimizers, comparison.options_of(trainer), gather)


class _ToLauncher:
    """Takes the place of a ``Courier``. The launcher passes the readings on."""

    def __init__(self, first: readings.Reading) -> None:
        self.reading = first

    @property
    def reading(self) -> readings.Reading:
        return self._reading

    @reading.setter
    def reading(self, reading: readings.Reading) -> None:
        self._reading = reading
        launcher.report(reading)

    def end(self, state: str, has_failed: bool) -> None:
        self.reading = replace(self.reading, state=state)


class _LauncherStatus(RunStatus):
    """Reports to the launcher, for ``dopt status`` and ``dopt watch``."""

    @override
    def _has_reader(self, trainer: Any) -> bool:
        return True

    @override
    def _make_courier(self, trainer: Any, first: readings.Reading, node: int) -> Any:
        return _ToLauncher(first)

    @override
    def on_save_checkpoint(self, trainer: Any, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        """Leave the entry to a ``RunStatus`` of the user."""

    @override
    def setup(self, trainer: Any, pl_module: LightningModule, stage: str) -> None:
        if stage == "fit":
            super().setup(trainer, pl_module, stage)
        else:  # a failed fit has left it behind
            trainer.callbacks = [each for each in trainer.callbacks if each is not self]

    @override
    def teardown(self, trainer: Any, pl_module: LightningModule, stage: str) -> None:
        super().teardown(trainer, pl_module, stage)
        trainer.callbacks = [each for each in trainer.callbacks if each is not self]

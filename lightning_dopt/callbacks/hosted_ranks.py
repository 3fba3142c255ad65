"""The callbacks that each fit with fixed ranks gets under ``dopt host`` and ``dopt join``."""

from __future__ import annotations

import json
import os
import time
from contextlib import suppress
from dataclasses import replace
from pickle import PicklingError
from typing import Any

from typing_extensions import override

from lightning_dopt.callbacks.run_status import RunStatus
from lightning_dopt.checkpoints import tensors, whole_files
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import Callback, LightningModule, Trainer, rank_zero_info, rank_zero_warn
from lightning_dopt.processes import launched, pauses
from lightning_dopt.strategies.base.loop import TrainerLoop
from lightning_dopt.strategies.replica import ReplicaStrategy
from lightning_dopt.strategies.sites import hosted, script, trials
from lightning_dopt_command import atomic, readings
from lightning_dopt_command.relay import client, layout

_BYTES_PER_SECOND = 2e6
"""Estimates the first save, in which the trained weights may cross the link."""


def add_callbacks(trainer: Any) -> None:
    """Give a Trainer the callbacks for the fit that begins."""
    _remove_callbacks(trainer)
    trainer.callbacks += [_LauncherStatus(), Restarts()]


def _remove_callbacks(trainer: Any) -> None:
    trainer.callbacks = [each for each in trainer.callbacks if not isinstance(each, _LauncherStatus | Restarts)]


class Restarts(Callback):
    """Saves a checkpoint in the machines' folders from time to time, and lets the next start of the fit resume from it."""

    _pauses: pauses.Pauses | None = None

    @override
    def setup(self, trainer: Any, pl_module: LightningModule, stage: str) -> None:
        if stage != "fit":  # a failed fit has left it behind
            _remove_callbacks(trainer)
            return
        self._fit = launched.count_fit()
        self._folder = layout.fit_folder(client.folder(), self._fit)
        self._path = str(self._folder / layout.LAST)
        self._about: dict[str, Any] = {}
        """What this fit has begun with."""
        self._stored: dict[str, Any] = {}
        """The same of the fit that it resumes."""
        self._is_stopped = False
        self._tell(trainer, "starting")
        strategy = trainer.strategy
        strategy.store.paths.pin(strategy.broadcast(str(self._folder)), str(self._folder))
        # A tuner replaces the checkpoint that the Trainer has loaded, and a custom plugin may write anywhere.
        self._saves = not (trainer.fast_dev_run or trials.has_tuner(trainer))
        if not whole_files.keeps_everything(strategy.checkpoint_io):
            self._saves = False
            rank_zero_warn("with a custom CheckpointIO, a restart resumes only from the script's own ckpt_path")
        if self._saves:
            strategy.offer_checkpoint(self._choose)

    def _tell(self, trainer: Trainer, stage: Any) -> None:
        if trainer.local_rank == 0:
            launched.tell_stage(stage, self._fit)

    # ------------------------------------------------------------------ resume

    def _choose(self, trainer: Trainer, wanted: Any, found: Any) -> Any:
        """Return this checkpoint, unless the user's is newer, or is another one than at the last start. Collective."""
        self._about["ckpt_path"] = str(wanted or "")
        stored = self._read_about(found) if trainer.is_global_zero else {}
        self._stored = trainer.strategy.broadcast(stored)
        if self._stored and "script" in self._about:  # some strategies restore after on_fit_start
            self._check_resumed(trainer)
        if not found and not self._stored:
            self._warn_of_lost_checkpoint(trainer)
        return self._path if self._stored else found

    def _read_about(self, found: Any) -> dict[str, Any]:
        if not os.path.exists(self._path):
            return {}
        about = dict(self._about)
        with suppress(OSError, ValueError, TypeError):
            about = dict(json.loads((self._folder / "about.json").read_bytes()))
        is_newer = found and os.path.exists(found) and os.path.getmtime(found) > os.path.getmtime(self._path)
        if is_newer or self._about["ckpt_path"] not in ("", "last", about.get("ckpt_path")):
            return {}
        return about

    def _warn_of_lost_checkpoint(self, trainer: Any) -> None:
        if any(trainer.strategy.gather((self._folder / "about.json").exists()).values()):
            rank_zero_warn(f"{self._path} is missing, so this is a new run; it replaces the files of an earlier one")

    @override
    def on_fit_start(self, trainer: Any, pl_module: LightningModule) -> None:
        """Describe the script, before the checkpoint replaces the settings of its optimizers."""
        own = script.describe(pl_module, trainer.optimizers, trainer.datamodule)
        rates = [
            float(group.get("initial_lr", group.get("lr")) or 0)
            for each in trainer.optimizers
            for group in each.param_groups
        ]
        own["optimizer"]["learning rate"] = ", ".join(f"{rate:g}" for rate in dict.fromkeys(rates))
        self._about["script"] = own
        self._about["limits"] = [trainer.max_steps, trainer.max_epochs]
        if self._stored:
            self._check_resumed(trainer)

    def _check_resumed(self, trainer: Any) -> None:
        """Refuse settings that the checkpoint would silently undo. Collective."""
        stored = self._stored.get("script", self._about["script"])
        changes = trainer.strategy.broadcast(script.changed_settings(stored, self._about["script"], with_data=True))
        if changes and not trainer.strategy.broadcast(bool(os.environ.get(hosted.ALLOW_CHANGES))):
            raise RefusalError(
                f"{changes[0]} that {client.folder()} continues; use a new --dir on all machines for a new run, or "
                "--allow_changes to continue with the stored optimizer"
            )
        if self._stored.get("has_ended_early") and self._stored.get("limits") == self._about["limits"]:
            trainer.should_stop = True

    @override
    def on_load_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        if self._stored:
            rank_zero_info(f"all machines continue from step {checkpoint['global_step']}; a new run needs a new --dir")

    # ------------------------------------------------------------------ save

    @override
    def on_train_start(self, trainer: Any, pl_module: LightningModule) -> None:
        self._tell(trainer, "training")
        self._step = trainer.global_step
        if trials.has_tuner(trainer):
            return
        self._pauses = pauses.Pauses(
            self._fit, trainer.global_rank, trainer.world_size, self._step, trainer.strategy.timeout
        )
        trained = sum(each.numel() * each.element_size() for each in pl_module.parameters() if each.requires_grad)
        self._pauses.plan_save(min(trained / _BYTES_PER_SECOND, pauses.USUAL * pauses.COST))

    @override
    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, *_: Any) -> None:
        if self._pauses is None or trainer.global_step == self._step:
            return
        self._step = trainer.global_step
        began = time.monotonic()
        reason = self._pauses.after_step(self._step)
        if not reason or TrainerLoop(trainer).at_planned_end:
            return
        self._save(trainer)
        self._pauses.plan_save(time.monotonic() - began)
        if reason == pauses.STOP:
            rank_zero_info(f"`dopt stop` has ended the run at step {self._step}")
            self._is_stopped = trainer.should_stop = True
            trainer.fit_loop.min_epochs = 0
            trainer.fit_loop.epoch_loop.min_steps = None

    @override
    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Save the end, for ``dopt export`` and for a restart in a later fit."""
        if not self._is_stopped:
            self._save(trainer, has_ended_early=trainer.should_stop)
        if self._saves:
            self._save_model(trainer)

    @override
    def on_exception(self, trainer: Any, pl_module: LightningModule, exception: BaseException) -> None:
        """Save if all ranks have stopped together after a signal."""
        if self._pauses is not None and not trainer.strategy.interrupted:
            self._save(trainer)

    def _save(self, trainer: Trainer, has_ended_early: bool = False) -> None:
        if not self._saves:
            return
        try:
            # Through the class, since callbacks wrap the method to learn of the user's checkpoints.
            Trainer.save_checkpoint(trainer, self._path, weights_only=False)
            if trainer.local_rank == 0:
                about = {**self._about, "has_ended_early": has_ended_early}
                atomic.write(self._folder / "about.json", json.dumps(about).encode())
                (self._folder / layout.MODEL).unlink(missing_ok=True)
                if not trainer.is_global_zero:  # a copy of the first machine's folder has an old one
                    (self._folder / layout.LAST).unlink(missing_ok=True)
        except (OSError, PicklingError, AttributeError, TypeError) as error:
            # All ranks fail together. A script without checkpoints may have state that cannot be saved.
            rank_zero_warn(f"{self._path} cannot be saved, so a restart or an export would be out of date: {error}")

    def _save_model(self, trainer: Trainer) -> None:
        """Leave the final model on the other machines too, where that needs no link."""
        strategy = trainer.strategy
        if not isinstance(strategy, ReplicaStrategy):
            return
        checkpoint = TrainerLoop(trainer).checkpoint_of(strategy.lightning_module_state_dict())
        if trainer.local_rank == 0 and not trainer.is_global_zero:
            with suppress(OSError, PicklingError, AttributeError, TypeError):  # the save before has said so
                whole_files.WholeFiles().save_checkpoint(tensors.separated(checkpoint), self._folder / layout.MODEL)

    @override
    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        if self._pauses is not None:
            self._pauses.close()
        self._tell(trainer, "finished")
        _remove_callbacks(trainer)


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
        client.ask("reading", text=reading.encoded.decode())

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

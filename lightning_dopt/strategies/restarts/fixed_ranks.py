"""The restarts of fixed ranks under ``dopt host`` and ``dopt join``. Their checkpoint is all that the run has."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path
from pickle import PicklingError
from typing import Any

from typing_extensions import override

from lightning_dopt.checkpoints import tensors, whole_files
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import LightningModule, Trainer, rank_zero_info, rank_zero_warn
from lightning_dopt.processes import launcher, pauses, save_times
from lightning_dopt.strategies.base.checks import has_tuner
from lightning_dopt.strategies.base.loop import TrainerLoop
from lightning_dopt.strategies.machine import script
from lightning_dopt.strategies.replica import ReplicaStrategy
from lightning_dopt.strategies.restarts.best import BestScores
from lightning_dopt.strategies.restarts.checkpoint import ABOUT, RestartCheckpoint
from lightning_dopt_command import atomic
from lightning_dopt_command.relay import client, layout

_BYTES_PER_SECOND = 2e6
"""Estimates the first save, in which the trained weights may cross the link."""


class RanksRestart(RestartCheckpoint):
    """Saves in the machines' folders, at steps that all ranks agree on. Creating it is collective.

    Args:
        trainer: The Trainer at the start of its fit.
        fit: The number of that fit.
    """

    loss = "a restart or an export would be out of date"
    errors = (OSError, PicklingError, AttributeError, TypeError)  # all ranks fail together
    _pauses: pauses.Pauses | None = None
    _has_other_home = False

    def __init__(self, trainer: Any, fit: int) -> None:
        self._folder = layout.fit_folder(client.folder(), fit)
        super().__init__(trainer, self._folder, BestScores(self._folder))
        self._fit = fit
        self._about: dict[str, Any] = {}
        """The checkpoint, the script and the limits with which this fit has begun."""
        self._stored: dict[str, Any] = {}
        """Those of the earlier start that this one resumes."""
        self._is_stopped = False

    @override
    def setup(self, trainer: Any, pl_module: LightningModule, stage: str) -> None:
        if stage != "fit":  # a failed fit has left it behind
            self.detach()
            return
        strategy = trainer.strategy
        strategy.store.paths.pin(strategy.broadcast(str(self._folder)), str(self._folder))
        self._take_home(trainer)
        if not whole_files.keeps_everything(strategy.checkpoint_io):
            rank_zero_warn("with a custom CheckpointIO, a restart resumes only from the script's own ckpt_path")
        if self.works:
            strategy.offer_checkpoint(self._choose)

    def _take_home(self, trainer: Any) -> None:
        """Save in the place of a recipe's checkpoint, so that its name alone says which run continues. Collective."""
        homes = [each.dirpath for each in trainer.callbacks if getattr(each, "is_home_of_restarts", False)]
        # Earlier releases have saved in both places, and the launcher's may be ahead.
        is_shared = bool(homes) and whole_files.is_local(homes[0]) and not self.path.exists()
        home = trainer.strategy.broadcast(os.path.abspath(homes[0]) if is_shared else None)
        if home is not None:
            self.path = Path(home, layout.LAST)
            self._has_other_home = True

    @property
    @override
    def own_folder(self) -> Path:
        return Path(self.trainer.strategy.store.paths.here(self.path.parent))

    # ------------------------------------------------------------------ resume

    def _choose(self, trainer: Trainer, wanted: Any, found: Any) -> Any:
        """Return this checkpoint, unless the user's is newer, or is another one than at the last start. Collective."""
        self._about["ckpt_path"] = str(wanted or "")
        stored = self.stored(found)
        is_same_start = stored is not None and self._about["ckpt_path"] in ("", "last", stored.get("ckpt_path"))
        # Without a note, the recipe has written the file, and its own choice holds.
        if (stored == {} and not self._has_other_home) or trainer.strategy.broadcast(is_same_start):
            self._stored = stored or dict(self._about)
            if "script" in self._about:  # some strategies restore after on_fit_start
                self._check_resumed(trainer)
            return self.resume()
        if not found:
            self._refuse_lost_checkpoint(trainer)
        return found

    @property
    def _new_run(self) -> str:
        return "another --name for the recipe" if self._has_other_home else "a new --dir"

    def _refuse_lost_checkpoint(self, trainer: Any) -> None:
        if any(trainer.strategy.gather((self.own_folder / ABOUT).exists()).values()):
            raise RefusalError(
                f"{self.path} is missing, and a new run would replace the other files of its run; restore it, or use "
                f"{self._new_run} on all machines"
            )

    @override
    def on_fit_start(self, trainer: Any, pl_module: LightningModule) -> None:
        """Describe the script, before the checkpoint replaces the settings of its optimizers."""
        own = script.describe(pl_module, trainer.optimizers, trainer.datamodule)
        own["optimizer"]["learning rate"] = script.learning_rates(trainer.optimizers)
        self._about["script"] = own
        self._about["limits"] = [trainer.max_steps, trainer.max_epochs]
        if self._stored:
            self._check_resumed(trainer)

    def _check_resumed(self, trainer: Any) -> None:
        """Refuse settings that the checkpoint would silently undo. Collective."""
        stored = self._stored.get("script", self._about["script"])
        changes = trainer.strategy.broadcast(script.changed_settings(stored, self._about["script"]))
        if changes and not trainer.strategy.broadcast(bool(os.environ.get(launcher.ALLOW_CHANGES))):
            raise RefusalError(
                f"{changes[0]} that {self.path} continues; use {self._new_run} on all machines for a new run, or "
                "--allow_changes to continue with the stored optimizer"
            )
        if self._stored.get("has_ended_early") and self._stored.get("limits") == self._about["limits"]:
            trainer.should_stop = True

    @override
    def on_load_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        if not self.is_resuming:
            return
        rank_zero_info(f"all machines continue from step {checkpoint['global_step']}; a new run needs {self._new_run}")
        # The checkpoint has older scores, and may name a file that has been deleted since.
        for key in self.best.restore(trainer, "ranks"):
            checkpoint.get("callbacks", {}).pop(key, None)

    # ------------------------------------------------------------------ save

    @override
    def on_train_start(self, trainer: Any, pl_module: LightningModule) -> None:
        launcher.joined()
        if not self.is_resuming:
            self.best.begin_anew(trainer, "ranks")
        self.begin()
        if self._has_other_home and trainer.is_global_zero:
            atomic.write(self._folder / layout.HOME, os.path.relpath(self.path.parent, self._folder.resolve()).encode())
        if has_tuner(trainer):
            return
        self._pauses = pauses.Pauses(
            self._fit, trainer.global_rank, trainer.world_size, trainer.global_step, trainer.strategy.timeout
        )
        trained = sum(each.numel() * each.element_size() for each in pl_module.parameters() if each.requires_grad)
        self._pauses.times.plan(min(trained / _BYTES_PER_SECOND, save_times.USUAL * save_times.COST))

    @override
    def after_step(self) -> None:
        trainer = self.trainer
        if self._pauses is None:
            return
        began = time.monotonic()
        reason = self._pauses.after_step(trainer.global_step)
        if not reason or TrainerLoop(trainer).at_planned_end:
            return
        self._save()
        self._pauses.times.plan(time.monotonic() - began)
        if reason == pauses.STOP:
            rank_zero_info(f"`dopt stop` has ended the run at step {trainer.global_step}")
            self._is_stopped = trainer.should_stop = True
            trainer.fit_loop.min_epochs = 0
            trainer.fit_loop.epoch_loop.min_steps = None

    @override
    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Save the end, for ``dopt export`` and for a restart in a later fit."""
        if not self._is_stopped:
            self._save(has_ended_early=trainer.should_stop)
        if self.works:
            self._save_model(trainer)

    @override
    def on_exception(self, trainer: Any, pl_module: LightningModule, exception: BaseException) -> None:
        """Save if all ranks have stopped together after a signal."""
        self.best.write_if_changed(trainer)
        if self._pauses is not None and not trainer.strategy.interrupted:
            self._save()

    def _save(self, has_ended_early: bool = False) -> None:
        if not self.save({**self._about, "has_ended_early": has_ended_early}) or self.trainer.local_rank != 0:
            return
        with suppress(OSError):
            (self._folder / layout.MODEL).unlink(missing_ok=True)
            if not self.trainer.is_global_zero:  # a copy of the first machine's folder has an old one
                (self._folder / layout.LAST).unlink(missing_ok=True)

    def _save_model(self, trainer: Trainer) -> None:
        """Leave the final model on the other machines too, where that needs no link."""
        strategy = trainer.strategy
        if not isinstance(strategy, ReplicaStrategy):
            return
        checkpoint = TrainerLoop(trainer).checkpoint_of(strategy.lightning_module_state_dict())
        if trainer.local_rank == 0 and not trainer.is_global_zero:
            with suppress(OSError, PicklingError, AttributeError, TypeError):  # the save before has said so
                checkpoint = strategy.as_main_file(checkpoint)
                whole_files.WholeFiles().save_checkpoint(tensors.separated(checkpoint), self._folder / layout.MODEL)

    @override
    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        if self._pauses is not None:
            self._pauses.close()
        # A fit that its checkpoint has left nothing to train counts too.
        launcher.joined()
        launcher.finished()
        self.detach()

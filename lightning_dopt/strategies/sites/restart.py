"""The checkpoint that a launched machine keeps for its own restart. The run has the weights, but no optimizer or callbacks."""

from __future__ import annotations

import hashlib
import json
import math
import os
import shutil
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from typing_extensions import override

from lightning_dopt.checkpoints import whole_files
from lightning_dopt.lightning import Callback, LightningModule, Trainer, rank_zero_info, rank_zero_warn
from lightning_dopt.strategies.base.loop import TrainerLoop
from lightning_dopt.strategies.sites import hosted, script, trials
from lightning_dopt.strategies.sites.damaged import is_damaged
from lightning_dopt.strategies.sites.rounds import SiteRounds

COST = 0.02
"""Largest part of the time that the saves may take."""
SHORTEST, USUAL = 1.0, 600.0
"""Seconds between two saves. The pause grows with the time that the fit has trained, which spares the disk."""
LAST_SAVE_SECONDS = 20.0
"""Longest save for which an error or a signal waits."""
_BYTES_PER_SECOND = 50e6
"""Estimates the first save from the size of the weights alone."""


class RestartCheckpoint(Callback):
    """Saves an ordinary checkpoint from time to time, and lets the next start of the same fit resume from it.

    Args:
        folder: A folder for this checkpoint alone.
        trainer: The Trainer at the start of its fit.
        rounds: The rounds of that fit.
    """

    def __init__(self, folder: Path, trainer: Trainer, rounds: SiteRounds) -> None:
        self.path = folder / "last.ckpt"
        self.is_resuming = False
        """Whether the fit is loading this checkpoint, and has not begun to train."""
        self._about = folder / "about.json"
        self._trainer = trainer
        self._rounds = rounds
        self._own = {"launch": os.environ.get(hosted.STARTED), "script": _hash_of_script(trainer)}
        self._stored: dict[str, Any] = {}
        # A tuner replaces the checkpoint that the Trainer has loaded, and a custom plugin may write anywhere.
        self._works = not trials.has_tuner(trainer) and whole_files.keeps_everything(trainer.strategy.checkpoint_io)
        self._seconds = math.inf
        """The time that a save takes."""
        self._due = math.inf
        self._began = 0.0
        self._step = 0

    # ------------------------------------------------------------------ resume

    def choose(self, given: Any, run: str | None) -> Any:
        """Return the checkpoint to resume from: this one, unless it does not fit or the user's is newer. Collective."""
        trainer = self._trainer
        self._stored = trainer.strategy.broadcast(self._read(given) if trainer.is_global_zero else {})
        if not self._works or not self._stored or self._stored["run"] != run:
            return given
        self.is_resuming = self._is_unchanged()
        return str(self.path) if self.is_resuming else given

    def _read(self, given: Any) -> dict[str, Any]:
        with suppress(OSError, ValueError):
            saved_at = self.path.stat().st_mtime
            is_newest = not given or os.path.getmtime(given) < saved_at
            if is_newest and not is_damaged(self.path, "the optimizer is not restored from it"):
                return dict(json.loads(self._about.read_text()))
        return {}

    def fits_optimizers(self) -> bool:
        """Note the new optimizers and schedules. Return ``False`` if the chosen checkpoint would undo changes to them."""
        self._own["optimizers"] = _hash_of_optimizers(self._trainer)
        if self.is_resuming and not self._is_unchanged():
            self.is_resuming = False
            return False
        return True

    def _is_unchanged(self) -> bool:
        """Return whether the checkpoint is of this script, as far as that is known yet. Collective."""
        differences = {name for name, value in self._own.items() if self._stored.get(name) != value}
        # The launcher repeats its command as it was.
        is_unchanged = self._trainer.strategy.broadcast("launch" not in differences or differences == {"launch"})
        if not is_unchanged:
            rank_zero_info(f"the script or its options have changed, so the optimizer is not restored from {self.path}")
        return is_unchanged

    # ------------------------------------------------------------------ save

    def begin(self) -> None:
        """Plan the first save, once the machine has joined and all state is restored."""
        self.is_resuming = False
        self._began = time.monotonic()
        self._step = self._trainer.global_step
        parameters = self._trainer.lightning_module.parameters()
        self._plan_next(sum(each.numel() * each.element_size() for each in parameters) / _BYTES_PER_SECOND)

    def _plan_next(self, seconds: float) -> None:
        now = time.monotonic()
        self._seconds = seconds
        self._due = now + max(seconds / COST, SHORTEST, min((now - self._began) / 4, USUAL))

    @override
    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, *_: Any) -> None:
        """Save after an optimizer step, if it is time to."""
        has_stepped = trainer.global_step != self._step
        self._step = trainer.global_step
        if has_stepped:
            self._save_if(time.monotonic() >= self._due)

    def save_at_exit(self) -> None:
        """Save after an error or a signal, if that is quick. Collective."""
        # During validation, callbacks may have swapped other weights in.
        if self._trainer.training:
            self._save_if(self._seconds <= LAST_SAVE_SECONDS)

    def _save_if(self, is_due: bool) -> None:
        """Save if rank 0 finds it due. Collective."""
        trainer = self._trainer
        # With a checkpoint of the end, Lightning would skip the fit, and the machine would not get the last model.
        if not self._works or not self._rounds.active or TrainerLoop(trainer).at_planned_end:
            return
        if not self._rounds.leader.tell(is_due)[0]:
            return
        began = time.monotonic()
        try:
            # Through the class, since callbacks wrap the method to learn of the user's checkpoints.
            Trainer.save_checkpoint(trainer, self.path, weights_only=False)
        except Exception as error:  # a script without checkpoints may have state that cannot be saved
            self._works = False
            rank_zero_warn(f"{self.path} cannot be saved, so a restart may begin with a new optimizer: {error}")
            return
        if trainer.is_global_zero:
            with suppress(OSError):  # the next save reports a full disk
                self._about.parent.mkdir(parents=True, exist_ok=True)
                self._about.write_text(json.dumps({**self._own, "run": self._rounds.loaders.run}))
        seconds = time.monotonic() - began
        self._rounds.paused(seconds)
        self._plan_next(seconds)

    def remove(self) -> None:
        """Delete the checkpoint."""
        if self._trainer.is_global_zero:
            shutil.rmtree(self.path.parent, ignore_errors=True)


def _hash_of_script(trainer: Any) -> str:
    """Return a hash of all that may give the checkpoint's counters and states another meaning."""
    module = trainer.lightning_module
    main = b""
    with suppress(OSError):
        main = Path(sys.argv[0]).read_bytes()
    lengths = [trainer.max_steps, trainer.max_epochs, trainer.accumulate_grad_batches, trainer.world_size]
    hyperparameters = [script.hyperparameters(owner) for owner in (module, trainer.datamodule)]
    return _hash([main, sys.argv, lengths, hyperparameters, script.of_module(module)])


def _hash_of_optimizers(trainer: Trainer) -> str:
    groups = [[type(optimizer), *optimizer.param_groups] for optimizer in trainer.optimizers]
    schedules = [[type(config.scheduler), config.scheduler.state_dict()] for config in trainer.lr_scheduler_configs]
    return _hash(script.plain_values([groups, schedules]))


def _hash(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()

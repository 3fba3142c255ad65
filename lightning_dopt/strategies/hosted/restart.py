"""The checkpoint that a launched machine keeps for its own restart. The run has the weights, but no optimizer or callbacks."""

from __future__ import annotations

import hashlib
import os
import shutil
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from typing_extensions import override

from lightning_dopt.lightning import Trainer, rank_zero_info
from lightning_dopt.processes import launcher
from lightning_dopt.processes.save_times import SaveTimes
from lightning_dopt.strategies.base.loop import TrainerLoop
from lightning_dopt.strategies.machine import script
from lightning_dopt.strategies.machine.rounds import SiteRounds
from lightning_dopt.strategies.restarts.best import BestScores
from lightning_dopt.strategies.restarts.checkpoint import RestartCheckpoint
from lightning_dopt.strategies.restarts.damaged import is_damaged

SHORTEST = 1.0
"""Fewest seconds between two saves."""
LAST_SAVE_SECONDS = 20.0
"""Longest save for which an error or a signal waits."""
_BYTES_PER_SECOND = 50e6
"""Estimates the first save from the size of the weights alone."""


class SiteRestart(RestartCheckpoint):
    """Resumes only if that is safe. Otherwise the machine joins with the run's weights and a new optimizer.

    Args:
        folder: The folder for this machine's restarts.
        trainer: The Trainer at the start of its fit.
        rounds: The rounds of that fit.
    """

    loss = "a restart may begin with a new optimizer"
    errors = (Exception,)

    def __init__(self, folder: Path, trainer: Trainer, rounds: SiteRounds) -> None:
        super().__init__(trainer, folder / "checkpoint", BestScores(folder))
        self._rounds = rounds
        self._own = {"launch": os.environ.get(launcher.STARTED), "script": _hash_of_script(trainer)}
        self._stored: dict[str, Any] = {}
        self._times = SaveTimes(SHORTEST)

    # ------------------------------------------------------------------ resume

    def choose(self, given: Any, run: str | None) -> Any:
        """Return the checkpoint to resume from: this one, unless it does not fit or the user's is newer. Collective."""
        self._stored = self.stored(given) or {}
        if self._stored and self._stored["run"] == run and self._is_unchanged():
            return self.resume()
        return given

    @override
    def _is_usable(self, given: Any) -> bool:
        return super()._is_usable(given) and not is_damaged(self.path, "the optimizer is not restored from it")

    def fits_optimizers(self) -> bool:
        """Note the new optimizers and schedules. Return ``False`` if the chosen checkpoint would undo changes to them."""
        self._own["optimizers"] = _hash_of_optimizers(self.trainer)
        if self.is_resuming and not self._is_unchanged():
            self.is_resuming = False
            return False
        return True

    def _is_unchanged(self) -> bool:
        """Return whether the checkpoint is of this script, as far as that is known yet. Collective."""
        differences = {name for name, value in self._own.items() if self._stored.get(name) != value}
        # The launcher repeats its command as it was.
        is_unchanged = self.trainer.strategy.broadcast("launch" not in differences or differences == {"launch"})
        if not is_unchanged:
            rank_zero_info(f"the script or its options have changed, so the optimizer is not restored from {self.path}")
        return is_unchanged

    # ------------------------------------------------------------------ save

    @override
    def begin(self) -> None:
        super().begin()
        weights = sum(each.numel() * each.element_size() for each in self.trainer.lightning_module.parameters())
        self._times = SaveTimes(SHORTEST)
        self._times.plan(weights / _BYTES_PER_SECOND)

    @override
    def after_step(self) -> None:
        self._save_if(self._times.is_due)

    def save_at_exit(self) -> None:
        """Save after an error or a signal, if that is quick. Collective."""
        # During validation, callbacks may have swapped other weights in.
        if self.trainer.training:
            self._save_if(self._times.seconds <= LAST_SAVE_SECONDS)

    def _save_if(self, is_due: bool) -> None:
        """Save if rank 0 finds it due. Collective."""
        # With a checkpoint of the end, Lightning would skip the fit, and the machine would not get the last model.
        if not self.works or not self._rounds.active or TrainerLoop(self.trainer).at_planned_end:
            return
        if not self._rounds.leader.tell(is_due)[0]:
            return
        began = time.monotonic()
        self.save({**self._own, "run": self._rounds.loaders.run})
        seconds = time.monotonic() - began
        self._rounds.clock.restart()
        self._times.plan(seconds)

    def remove(self) -> None:
        """Delete the checkpoint."""
        if self.trainer.is_global_zero:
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

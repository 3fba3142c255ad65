"""The checkpoint that a launched fit keeps for its own restart."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from typing_extensions import override

from lightning_dopt.checkpoints import whole_files
from lightning_dopt.lightning import Callback, LightningModule, Trainer, rank_zero_warn
from lightning_dopt.strategies.base.checks import has_tuner
from lightning_dopt.strategies.restarts.best import BestScores
from lightning_dopt_command import atomic
from lightning_dopt_command.relay.layout import LAST

ABOUT = "about.json"


class RestartCheckpoint(Callback):
    """Saves an ordinary checkpoint from time to time, and lets the next start of the same fit resume from it.

    Args:
        trainer: The Trainer at the start of its fit.
        folder: The folder of the checkpoint.
        best: Remembers the best checkpoints of the fit.
    """

    loss: str
    """What a restart loses without the checkpoint, in words."""
    errors: tuple[type[Exception], ...]
    """The errors of a save after which training continues."""

    def __init__(self, trainer: Any, folder: Path, best: BestScores) -> None:
        self.trainer = trainer
        self.path = folder / LAST
        self.best = best
        # A tuner replaces the checkpoint that the Trainer has loaded, and a custom plugin may write anywhere.
        is_trial = trainer.fast_dev_run or has_tuner(trainer)
        self.works = not is_trial and whole_files.keeps_everything(trainer.strategy.checkpoint_io)
        self.is_resuming = False
        """Whether the fit is loading this checkpoint, and has not begun to train."""
        self._step = 0
        self._has_failed = False

    @property
    def own_folder(self) -> Path:
        """The folder of the checkpoint on this machine."""
        return self.path.parent

    def attach(self, position: int = 0) -> None:
        """Add the callbacks. The first notes the best checkpoint before any hook can crash, and the last saves all hooks' work."""
        self.trainer.callbacks.insert(position, self.best)
        self.trainer.callbacks.append(self)

    def detach(self) -> None:
        """Remove the callbacks after the fit."""
        self.trainer.callbacks = [each for each in self.trainer.callbacks if each not in (self, self.best)]
        self.best.end(self.trainer)

    # ------------------------------------------------------------------ resume

    def stored(self, given: Any) -> dict[str, Any] | None:
        """Return what the last save has noted; ``None`` if there is none, or if the ``given`` one is newer. Collective."""
        about: dict[str, Any] | None = None
        if self.works and self.trainer.is_global_zero and self._is_usable(given):
            about = {}
            with suppress(OSError, ValueError, TypeError):
                about = dict(json.loads((self.path.parent / ABOUT).read_bytes()))
        return self.trainer.strategy.broadcast(about)

    def _is_usable(self, given: Any) -> bool:
        if not self.path.exists():
            return False
        return not (given and os.path.exists(given) and os.path.getmtime(given) > self.path.stat().st_mtime)

    def resume(self) -> str:
        """Return the path for the Trainer. This machine has written the files there, so they may hold any object."""
        self.is_resuming = True
        self.trainer.strategy.restart_path = str(self.path)
        return str(self.path)

    # ------------------------------------------------------------------ save

    def begin(self) -> None:
        """Begin to follow the steps, once all state is restored."""
        self.is_resuming = False
        self._step = self.trainer.global_step

    @override
    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, *_: Any) -> None:
        if trainer.global_step != self._step:
            self._step = trainer.global_step
            self.after_step()

    def after_step(self) -> None:
        """Save if it is time to. Collective."""
        raise NotImplementedError

    def save(self, about: dict[str, Any]) -> bool:
        """Write the checkpoint with a note for the next start, and return whether that has worked. Collective."""
        if not self.works:
            return False
        try:
            # Through the class, since callbacks wrap the method to learn of the user's checkpoints.
            Trainer.save_checkpoint(self.trainer, self.path, weights_only=False)
        except self.errors as error:  # a script without checkpoints may have state that cannot be saved
            # The next save tries again: a full disk or a program that holds the file may be gone by then.
            if not self._has_failed:
                rank_zero_warn(f"{self.path} cannot be saved, so {self.loss}: {error}")
            self._has_failed = True
            return False
        self._has_failed = False
        if self.trainer.local_rank == 0:
            with suppress(OSError):  # the next save reports a full disk
                atomic.write(self.own_folder / ABOUT, json.dumps(about).encode())
        return True

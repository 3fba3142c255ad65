"""One checkpoint at a fixed place, so that the same command continues a run and ``dopt export`` finds its end."""

from __future__ import annotations

import os
from typing import Any

from lightning_dopt._checks import check_int
from lightning_dopt.lightning import LightningModule, ModelCheckpoint, SIGTERMException, Trainer, TrainerFn
from lightning_dopt.strategies.processes.watched import WatchedRanks


class LastCheckpoint(ModelCheckpoint):
    """Writes ``last.ckpt`` every few steps, after SIGTERM, and when training ends.

    ``ModelCheckpoint(save_last=True)`` alone writes a second copy of each checkpoint, or none of the last steps.

    Args:
        dirpath: The folder of this run, or an address of fsspec.
        every_n_train_steps: Optimizer steps between two saves.
    """

    def __init__(self, dirpath: str, every_n_train_steps: int = 500) -> None:
        every = check_int("LastCheckpoint", "every_n_train_steps", every_n_train_steps, 1)
        super().__init__(dirpath, save_last=True, save_top_k=0, every_n_train_steps=every, enable_version_counter=False)

    def on_train_batch_end(self, trainer: Trainer, *args: Any, **kwargs: Any) -> None:
        """Save if it is time to, or after SIGTERM."""
        super().on_train_batch_end(trainer, *args, **kwargs)
        self._stop_if_signaled(trainer)

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Save if SIGTERM has come during validation."""
        if trainer.state.fn == TrainerFn.FITTING and not trainer.sanity_checking:
            self._stop_if_signaled(trainer)

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Save the final model."""
        self._save(trainer)

    def _stop_if_signaled(self, trainer: Trainer) -> None:
        """Let Lightning's own strategies save and stop together, as those of this package do by themselves."""
        strategy = trainer.strategy
        if not isinstance(strategy, WatchedRanks) and strategy.reduce_boolean_decision(trainer.received_sigterm, False):
            self._save(trainer)
            raise SIGTERMException

    def _save(self, trainer: Trainer) -> None:
        if not trainer.fast_dev_run:
            self.last_model_path = os.path.join(str(self.dirpath), "last.ckpt")
            trainer.save_checkpoint(self.last_model_path)

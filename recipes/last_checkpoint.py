"""One checkpoint at a fixed place, so that the same command continues a run and ``dopt export`` finds its end."""

from __future__ import annotations

import os
import signal
import threading
from typing import Any, Literal

from typing_extensions import override

from lightning_dopt.checkpoints.resume import has_stages
from lightning_dopt.comm.reminder import say
from lightning_dopt.lightning import LightningModule, ModelCheckpoint, SIGTERMException, Trainer, _private
from lightning_dopt.processes.stop_signal import INTERRUPTED, TERMINATED, set_status
from lightning_dopt.strategies.base import BaseStrategy
from lightning_dopt.tools import check_choice, check_int

from ._common.errors import InputError
from ._common.length import WholeRun


class LastCheckpoint(ModelCheckpoint):
    """Writes ``last.ckpt`` every few steps, after SIGTERM or Ctrl-C, and when training ends.

    ``ModelCheckpoint(save_last=True)`` alone writes a second copy of each checkpoint, or none of the last steps.

    Args:
        dirpath: The folder of this run, or an address of fsspec.
        every_n_train_steps: Optimizer steps between two saves.
        best: A metric of validation. The checkpoint with its best value is kept as ``best.ckpt``.
        best_mode: Whether its lowest or its highest value is the best.
    """

    is_home_of_restarts = True
    """Fixed ranks under ``dopt host`` save here for their restarts, and keep no second checkpoint."""

    def __init__(
        self,
        dirpath: str,
        every_n_train_steps: int = 500,
        *,
        best: str | None = None,
        best_mode: Literal["min", "max"] = "min",
    ) -> None:
        every = check_int("LastCheckpoint", "every_n_train_steps", every_n_train_steps, 1)
        super().__init__(dirpath, save_last=True, save_top_k=0, every_n_train_steps=every, enable_version_counter=False)
        # These are not `monitor` and `mode`, which are part of the key under which earlier checkpoints have the state.
        self.best = best
        self.best_mode = check_choice("LastCheckpoint", "best_mode", best_mode, ("min", "max"))
        self._compared: tuple[int, float] | None = None
        self._handles_signal = False
        self._announces_signal = False
        self._signal = 0
        self._step = 0

    @override
    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Let a recipe refuse the checkpoint of another run before it is loaded."""
        super().setup(trainer, pl_module, stage)
        _private.protect_loader_workers()
        if stage == "fit" and isinstance(pl_module, WholeRun):
            pl_module.resume.look_ahead(pl_module, os.path.join(str(self.dirpath), "last.ckpt"))

    @override
    def on_load_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        """Correct the counters of a save at the end of a batch, with which Lightning's own strategies would repeat batches."""
        if "loops" not in checkpoint or isinstance(trainer.strategy, BaseStrategy):
            return
        loop = checkpoint["loops"]["fit_loop"]
        for span in ("current", "total"):
            epochs = loop["epoch_progress"][span]
            batches = loop["epoch_loop.batch_progress"][span]
            if batches["completed"] < batches["processed"]:
                # A run that was resumed at the end of an epoch has not counted the start of the next one.
                epochs["ready"] = epochs["started"] = epochs["processed"] + 1
                if not has_stages(trainer):  # later versions complete the batch by themselves
                    batches["completed"] = batches["processed"]

    @override
    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Handle signals for Lightning's own strategies, such as DDP, whose ranks would stop at different steps.

        Lightning restores the handlers after ``fit``. The strategies of this package save and stop by themselves.
        """
        super().on_train_start(trainer, pl_module)
        self._handles_signal = not isinstance(trainer.strategy, BaseStrategy)
        self._announces_signal = trainer.local_rank == 0
        self._signal = 0
        self._step = trainer.global_step
        if self._handles_signal and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, self._on_signal)
            if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
                signal.signal(signal.SIGINT, self._on_signal)

    def _on_signal(self, signum: int, frame: object) -> None:
        if signum == self._signal == signal.SIGINT:
            raise KeyboardInterrupt
        if not self._signal and self._announces_signal:
            say(INTERRUPTED if signum == signal.SIGINT else TERMINATED)
        self._signal = signum

    @override
    def on_train_batch_end(self, trainer: Trainer, *args: Any, **kwargs: Any) -> None:
        """Save if it is time to. After a signal on any rank, all save and stop when the optimizer has stepped."""
        super().on_train_batch_end(trainer, *args, **kwargs)
        stepped = trainer.global_step > self._step
        self._step = trainer.global_step
        if self._handles_signal and stepped and trainer.strategy.reduce_boolean_decision(bool(self._signal), all=False):
            self._save(trainer)
            stop = KeyboardInterrupt() if self._signal == signal.SIGINT else SIGTERMException()
            set_status(stop, trainer.local_rank)
            raise stop

    @override
    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Save the model if it is the best so far."""
        super().on_validation_end(trainer, pl_module)
        if trainer.state.fn == "fit" and not trainer.sanity_checking:
            self._save_if_best(trainer)

    def _save_if_best(self, trainer: Trainer) -> None:
        if self.best is None or trainer.fast_dev_run:
            return
        if self.best not in trainer.callback_metrics:
            raise InputError(
                f"LastCheckpoint(best={self.best!r}): the logged metrics are {', '.join(trainer.callback_metrics)}"
            )
        score = trainer.callback_metrics[self.best].detach().cpu().clone()
        is_best = bool(score.isfinite()) and self._compared != (trainer.global_step, float(score))
        self._compared = trainer.global_step, float(score)
        if self.best_model_score is not None:
            # Among equal scores the later model wins, since an accuracy on few examples often stays the same.
            sign = 1 if self.best_mode == "max" else -1
            is_best &= sign * float(score) >= sign * float(self.best_model_score)
        if trainer.strategy.reduce_boolean_decision(is_best):
            self.best_model_score = score
            self.best_model_path = os.path.join(str(self.dirpath), "best.ckpt")
            trainer.save_checkpoint(self.best_model_path, weights_only=False)

    @override
    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Save the final model, with its own validation loss: the module's hook would come too late for that."""
        if isinstance(pl_module, WholeRun):
            pl_module.validate_final_model()
        if self._compared is not None and self._compared[0] == trainer.global_step:
            self._save_if_best(trainer)
        self._save(trainer)

    def _save(self, trainer: Trainer) -> None:
        if not trainer.fast_dev_run:
            self.last_model_path = os.path.join(str(self.dirpath), "last.ckpt")
            trainer.save_checkpoint(self.last_model_path, weights_only=False)

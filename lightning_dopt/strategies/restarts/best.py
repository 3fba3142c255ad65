"""Remember the best checkpoints and the last metrics of a fit, for a restart within it or after it."""

from __future__ import annotations

import io
import os
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from typing_extensions import override

from lightning_dopt.checkpoints.rank_store import warns_on_error
from lightning_dopt.lightning import Callback, ModelCheckpoint, Trainer, _private, move_data_to_device
from lightning_dopt.strategies.restarts.damaged import is_damaged
from lightning_dopt_command import atomic


class BestScores(Callback):
    """Writes the state of each ``ModelCheckpoint`` whenever it changes. An older state could name a deleted file.

    Args:
        folder: The folder for its small file.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._path: Path | None = None
        self._has_trained = False
        self._written: list[int] = []

    def restore(self, trainer: Trainer, run: str) -> list[str]:
        """Give the callbacks the state that they had in this run before, and return the keys of those. Collective."""
        self._path = self._folder / f"best-{run}.pt"
        saved: dict[str, Any] = {"callbacks": {}, "metrics": {}}
        has_file = trainer.is_global_zero and self._path.exists()
        if has_file and not is_damaged(self._path, "the best scores before this start are forgotten"):
            saved = torch.load(self._path, map_location="cpu", weights_only=True)
            saved["callbacks"] = {key: state for key, state in saved["callbacks"].items() if _has_best_file(state)}
        saved = move_data_to_device(trainer.strategy.broadcast(saved), trainer.strategy.root_device)
        for saver in _savers(trainer):
            if saver.state_key in saved["callbacks"]:
                # A logger takes a new folder at each start, and Lightning forgets the scores of another folder.
                ModelCheckpoint.load_state_dict(
                    saver, {**saved["callbacks"][saver.state_key], "dirpath": saver.dirpath}
                )
        for name, value in saved["metrics"].items():
            trainer.callback_metrics.setdefault(name, value)
        self._written = _saved_steps(trainer)
        return list(saved["callbacks"])

    def begin_anew(self, trainer: Trainer, run: str) -> None:
        """Replace the scores of an earlier run with the same name."""
        self._path = self._folder / f"best-{run}.pt"
        self._write(trainer, {})

    @override
    def on_train_epoch_start(self, trainer: Trainer, *_: Any) -> None:
        self.write_if_changed(trainer)

    @override
    def on_train_batch_start(self, trainer: Trainer, *_: Any) -> None:
        self._has_trained = True
        self.write_if_changed(trainer)

    def save_if_missed(self, trainer: Trainer) -> None:
        """Save the last model on a machine that has missed the whole fit, for callbacks without a monitor. Collective."""
        for saver in _savers(trainer):
            if not self._has_trained and saver.save_top_k and saver.monitor is None and not saver.best_model_path:
                _private.save_if_best(trainer, saver)

    def end(self, trainer: Trainer) -> None:
        """Write the state at the end of a fit. Scripts read the metrics of a finished one, as the score of a fold."""
        if trainer.interrupted:
            self.write_if_changed(trainer)
        else:
            self._write(trainer, {name: torch.as_tensor(value) for name, value in trainer.callback_metrics.items()})

    def write_if_changed(self, trainer: Trainer) -> None:
        """Write the state, if a callback has saved since the last call."""
        if _saved_steps(trainer) != self._written:
            self._write(trainer, {})

    def _write(self, trainer: Trainer, metrics: dict[str, Tensor]) -> None:
        self._written = _saved_steps(trainer)
        if self._path is None or not trainer.is_global_zero:
            return
        # Subclasses may add objects that only an unsafe load would read.
        states = {saver.state_key: ModelCheckpoint.state_dict(saver) | {"dirpath": None} for saver in _savers(trainer)}
        with warns_on_error(f"{self._path} cannot be written, so a restart may forget the best checkpoint"):
            content = io.BytesIO()
            torch.save({"callbacks": states, "metrics": metrics}, content)
            atomic.write(self._path, content.getvalue())


def _savers(trainer: Trainer) -> list[ModelCheckpoint]:
    return [callback for callback in trainer.checkpoint_callbacks if isinstance(callback, ModelCheckpoint)]


def _saved_steps(trainer: Trainer) -> list[int]:
    return [_private.last_saved_step(saver) for saver in _savers(trainer)]


def _has_best_file(state: dict[str, Any]) -> bool:
    path = state["best_model_path"]
    return not path or "://" in path or os.path.exists(path)

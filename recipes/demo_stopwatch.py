"""Measures one machine's training for the demo."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any

from typing_extensions import override

from lightning_dopt.lightning import Callback, LightningModule, Trainer


class Stopwatch(Callback):
    """Times a fit from its first batch until the last model is validated, and writes the result as JSON.

    Args:
        path: The file for the result.
    """

    def __init__(self, path: str) -> None:
        self.path = Path(path)
        self._began: float | None = None
        self._ended = 0.0

    @override
    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int) -> None:
        if self._began is None:
            self._began = time.monotonic()

    @override
    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._ended = time.monotonic()

    @override
    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        measured = {
            "began": self._began,
            "ended": self._ended,
            "steps": trainer.global_step,
            "loss": float(trainer.callback_metrics["val/loss"]),
            "gradient_bytes": sum(weight.nbytes for weight in pl_module.parameters() if weight.requires_grad),
        }
        self.path.write_text(json.dumps(measured), encoding="utf-8")

"""A callback that records a whole training for :mod:`benchmarks.support.whole_runs`."""

from __future__ import annotations

import json
import subprocess
import time
from pathlib import Path
from typing import Any

from lightning_dopt.lightning import Callback, LightningModule, Trainer
from lightning_dopt_command.slow.links import INTERFACE


class Progress(Callback):
    """Write the clock's time and the metrics of each validation, and the package's count of bytes, to ``FOLDER/RANK.json``.

    Args:
        folder: Folder of the files.
        mbit: Under ``dopt slow``, the new speed of this node's link after some steps: ``[(step, Mbit/s), ...]``.
    """

    def __init__(self, folder: str, mbit: list[tuple[int, float]] | None = None) -> None:
        self.folder, self.mbit = folder, dict(mbit or ())
        self.found: dict[str, Any] = {"validations": [], "rungs": [], "backward": 0.0}

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self.found["begun"] = time.time()
        self.found["trained"] = sum(p.numel() for p in pl_module.parameters() if p.requires_grad)

    def on_before_backward(self, *_: Any) -> None:
        self.found["backward"] -= time.thread_time()

    def on_after_backward(self, *_: Any) -> None:
        self.found["backward"] += time.thread_time()

    def on_train_batch_end(self, trainer: Trainer, *_: Any) -> None:
        self.found["last_step"] = time.time()
        world = getattr(trainer.strategy, "world", None)
        self.found["stall"] = 0.0 if world is None else world.ledger.stall_s
        step, fitter = trainer.global_step, getattr(getattr(trainer.strategy, "engine", None), "fitter", None)
        if fitter is not None and [[*fitter.rung]] != [rung for _, *rung in self.found["rungs"][-1:]]:
            self.found["rungs"].append([step, *fitter.rung])
        if step in self.mbit:
            limit = f"tbf rate {self.mbit[step]:g}mbit burst 25000 limit 2500000"
            subprocess.run(f"tc qdisc change dev {INTERFACE} root {limit}".split(), check=True)

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if not trainer.sanity_checking:
            metrics = {k: round(float(v), 4) for k, v in trainer.callback_metrics.items() if k.startswith("val/")}
            self.found["validations"].append({"step": trainer.global_step, "time": time.time(), **metrics})

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        world = getattr(trainer.strategy, "world", None)  # DDP has none, and does not count
        self.found["counted"] = None if world is None else world.ledger.total
        self.found["steps"] = trainer.global_step
        Path(self.folder, f"{trainer.global_rank}.json").write_text(json.dumps(self.found))

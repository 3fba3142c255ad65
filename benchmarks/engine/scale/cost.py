"""Resident memory, processor time and checkpoints of a method in a Trainer on two ranks."""

from __future__ import annotations

import gc
import statistics
import tempfile
import time
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import lightning as L  # noqa: N812
import torch
from lightning.pytorch.plugins import AsyncCheckpointIO
from lightning.pytorch.strategies import DDPStrategy

import lightning_dopt as dopt
from benchmarks.engine.scale.forks import Result, on_ranks, reset_peak, resident
from benchmarks.engine.scale.models import Model, tokens
from lightning_dopt import plans
from lightning_dopt.checkpoints.whole_files import WholeFiles

ROUND = 4
STEPS = 6 * ROUND
PLANS: dict[str, Callable[[], dopt.Plan]] = {
    "none": lambda: plans.local_sgd(10**6),
    "mean": lambda: dopt.Plan([dopt.Sync(what="gradients")]),
    "int8": plans.compressed_ddp,
    "powersgd": plans.powersgd,
    "diloco": lambda: plans.diloco(ROUND),
    "diloco_int8": lambda: plans.diloco(ROUND, codec=dopt.Int8()),
    "diloco_int8_bf16": lambda: plans.diloco(ROUND, codec=dopt.Int8()).with_options(state_dtype="bfloat16"),
    "streaming": lambda: plans.slow_link(ROUND, outer_lr=0.7),
    "slow_link": plans.slow_link,
    "sparseloco": lambda: plans.sparseloco(ROUND),
    "isoloco": lambda: plans.isoloco(ROUND),
    "drive": plans.drive,
    "none_sgd": lambda: plans.local_sgd(10**6),
    "demo": plans.demo,
    "dgc": plans.dgc,
}
METHODS = ("none", "ddp", "ddp_synced", *list(PLANS)[1:])
WITH_SGD = ("none_sgd", "demo", "dgc")


def strategy(method: str, offload: bool = False) -> Any:
    """The strategy of a method. ``"ddp_synced"`` waits for the disk when it saves, as this package does."""
    if method.startswith("ddp"):
        io = WholeFiles() if method == "ddp_synced" else None
        return DDPStrategy(gradient_as_bucket_view=True, checkpoint_io=io)
    return dopt.ReplicaStrategy(plan=PLANS[method](), offload=offload)


def trainer(method: str, steps: int, callback: L.Callback, **options: Any) -> L.Trainer:
    """A Trainer of two ranks that does nothing but train."""
    silent = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    options = {"accelerator": "cpu", "devices": 2, "num_sanity_val_steps": 0, **silent, **options}
    return L.Trainer(strategy=strategy(method), max_steps=steps, callbacks=[callback], **options)


class Watch(L.Callback):
    """Measures all rounds but the first, then a validation and a save."""

    def __init__(self, path: str | None) -> None:
        self.path, self.found, self._ends = path, dict[str, float](), list[float]()

    def on_train_batch_end(self, trainer: L.Trainer, *_: Any) -> None:
        if trainer.global_step % ROUND == 0:
            self._ends.append(time.process_time())
        if trainer.global_step == ROUND:
            reset_peak()
        if trainer.global_step == STEPS:
            rounds = [end - begun for begun, end in pairwise(self._ends)]
            self.found.update(round_s=statistics.median(rounds), training=resident())

    def on_validation_end(self, trainer: L.Trainer, module: L.LightningModule) -> None:
        self.found["validating"] = resident()

    def on_train_epoch_end(self, trainer: L.Trainer, module: L.LightningModule) -> None:
        if self.path is not None:
            gc.collect()  # the first full collection, of all that was imported, takes as long as a small save
            wall, processor = time.perf_counter(), time.thread_time()
            trainer.save_checkpoint(self.path)
            self.found.update(save_wall_s=time.perf_counter() - wall, save_s=time.thread_time() - processor)
            self.found["saving"] = resident()


class FirstStep(L.Callback):
    """Notes the peak of memory until the end of a resumed run's first step."""

    def on_train_batch_end(self, *_: Any) -> None:
        self.peak = resident()


def _train(method: str, size: str, path: str | None, background: bool) -> Result:
    before = resident("VmRSS")
    model, watch = Model(size, method in WITH_SGD), Watch(path)
    plugins = [AsyncCheckpointIO()] if background else None
    made = trainer(method, STEPS, watch, plugins=plugins, val_check_interval=STEPS)
    made.fit(model, tokens(4 * STEPS), tokens(2))
    memory = {name: (value - before) / model.nbytes for name, value in watch.found.items() if not name.endswith("_s")}
    return {**watch.found, **memory, "nbytes": model.nbytes, "copy_s": _copy_seconds(model.nbytes)}


def _resume(method: str, size: str, path: str) -> Result:
    before = resident("VmRSS")
    reset_peak()
    model, watch = Model(size, method in WITH_SGD), FirstStep()
    trainer(method, STEPS + 1, watch, limit_val_batches=0).fit(model, tokens(4 * STEPS), ckpt_path=path)
    return {"resuming": (watch.peak - before) / model.nbytes}


def _copy_seconds(nbytes: int) -> float:
    """The least processor time of a ``copy_`` of the weights."""
    source, target, times = torch.ones(nbytes // 4), torch.zeros(nbytes // 4), []
    for _ in range(4):
        begun = time.process_time()
        target.copy_(source)
        times.append(time.process_time() - begun)
    return min(times)


def measure(method: str, size: str, saves: bool = True, background: bool = False, resumes: bool = True) -> Result:
    """Return the larger of both ranks' figures; memory and disk in copies of the weights."""
    with tempfile.TemporaryDirectory() as folder:
        path = f"{folder}/run.ckpt" if saves else None
        ranks = on_ranks(partial(_train, method, size, path, background))
        found = {name: max(rank[name] for rank in ranks) for name in ranks[0]}
        found["round_s"] = sum(rank["round_s"] for rank in ranks) / len(ranks)
        found["copy_s"] = min(rank["copy_s"] for rank in ranks)
        if path is not None:
            files = [file for file in Path(folder).rglob("*") if file.is_file()]
            found["disk"] = sum(file.stat().st_size for file in files) / found["nbytes"]
        if path is not None and resumes:
            found["resuming"] = max(rank["resuming"] for rank in on_ranks(partial(_resume, method, size, path)))
    return found

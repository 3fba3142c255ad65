"""The trainings of :mod:`benchmarks.strategies.planned.choice`: a fine-tuning recipe with one method on two ranks."""

from __future__ import annotations

import ast
import json
import os
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

import lightning_dopt as dopt
from lightning_dopt.lightning import Callback, LightningModule, Trainer
from lightning_dopt.strategies.planned.planner.cost import plan_of
from lightning_dopt.strategies.planned.planner.probe import copy_speed

RANKS = 2
VALIDATE_EVERY = 8
MODELS = {"llm": "distilbert/distilgpt2", "vision": "timm/resnet18.a1_in1k"}
CLOCK = {"mbit": 20.0, "step_seconds": 0.3}
"""The link clock of each training, to compare with the forecasts that give the times for other links."""


def parsed(call: str) -> tuple[str, dict[str, Any]]:
    """Split a call such as ``diloco(sync_every=8)`` into method and options."""
    tree: Any = ast.parse(call, mode="eval").body
    if isinstance(tree, ast.Name):
        return tree.id, {}
    return tree.func.id, {option.arg: ast.literal_eval(option.value) for option in tree.keywords}


def recipe(name: str, pictures: str, seed: int) -> tuple[LightningModule, Any]:
    """Return the module and the data of a recipe, with small batches."""
    torch.manual_seed(seed)
    if name == "llm":
        from recipes.llm.finetune import CausalLM, TextData

        return CausalLM(MODELS[name], lora=8, samples=0), TextData(batch_size=1, max_val=12, seed=seed)
    from recipes.vision.finetune import Finetune
    from recipes.vision.pictures import PictureFolder

    return Finetune(MODELS[name], image_size=32, seed=seed), PictureFolder(pictures, batch_size=16, seed=seed)


def strategy_of(call: str, **options: Any) -> Any:
    """Create the strategy of a call."""
    method, arguments = parsed(call)
    if method == "planned":
        return dopt.PlannedStrategy(**options)
    if method == "slow_link":
        return dopt.SlowLinkStrategy(**arguments, **options)
    return dopt.ReplicaStrategy(plan=plan_of(method, arguments), **options)


def _trainer(strategy: Any, steps: int, record: Callback, **options: Any) -> Trainer:
    return Trainer(
        accelerator="cpu", strategy=strategy, max_steps=steps, logger=False, enable_checkpointing=False,
        enable_progress_bar=False, enable_model_summary=False, num_sanity_val_steps=0, check_val_every_n_epoch=None,
        callbacks=[record], **options,
    )  # fmt: skip


def learn(name: str, call: str, steps: int, pictures: str, seed: int, file: Path) -> None:
    """Train on two forked ranks of this machine, and write losses, bytes and processor times to a file."""
    torch.set_num_threads(1)
    clock = {"link": dopt.Link(CLOCK["mbit"]), "link_step_seconds": CLOCK["step_seconds"]}
    strategy = strategy_of(call, start_method="fork", **clock)
    module, data = recipe(name, pictures, seed)
    _trainer(strategy, steps, _Record(file), devices=RANKS, val_check_interval=VALIDATE_EVERY).fit(module, data)


def behind_link(name: str, call: str, steps: int, pictures: str, seed: int, file: Path) -> None:
    """Train as one of two nodes that ``dopt slow`` has started, validate at the end, and write the wall time to a file."""
    torch.set_num_threads(1)
    strategy = "ddp" if call == "ddp" else strategy_of(call)
    module, data = recipe(name, pictures, seed)
    _trainer(strategy, steps, _Wall(file), devices=1, num_nodes=RANKS, val_check_interval=steps).fit(module, data)


class _Record(Callback):
    """Records validation losses, and the processor time of the training thread inside and outside of the engine."""

    def __init__(self, file: Path) -> None:
        self.file = file
        self.losses: list[tuple[int, float]] = []
        self.computing: list[float] = []
        self.encoding = 0.0
        self._in_engine = 0.0
        self._began: float | None = None

    def on_train_start(self, trainer: Any, pl_module: LightningModule) -> None:
        run: Callable[[Any], Any] = trainer.strategy.engine.run

        def timed(comm: Any) -> Any:
            began = time.thread_time()
            result = run(comm)
            self._in_engine += time.thread_time() - began
            return result

        trainer.strategy.engine.run = timed

    def on_train_batch_start(self, *_: Any) -> None:
        self._began, self._in_engine = time.thread_time(), 0.0

    def on_train_batch_end(self, *_: Any) -> None:
        assert self._began is not None
        self.computing.append(time.thread_time() - self._began - self._in_engine)
        self.encoding += self._in_engine

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self.losses.append((trainer.global_step, round(float(trainer.callback_metrics["val/loss"]), 4)))

    def on_train_end(self, trainer: Any, pl_module: LightningModule) -> None:
        if not trainer.is_global_zero:
            return
        world, saved = trainer.strategy.world, pl_module.state_dict()
        buffers = [b for name, b in pl_module.named_buffers() if name in saved and b.is_floating_point()]
        found = {
            "losses": self.losses,
            "bytes": world.ledger.bytes,
            "clock": round(world.clock.now, 2),
            "computing": round(statistics.median(self.computing), 4),
            "encoding": round(self.encoding / len(self.computing), 4),
            "copy_speed": copy_speed(pl_module.device),
            "load": round(os.getloadavg()[0], 1),
            "shapes": {name: list(p.shape) for name, p in pl_module.named_parameters() if p.requires_grad},
            "buffers": sum(b.numel() for b in buffers),
        }
        self.file.write_text(json.dumps(found))


class _Wall(Callback):
    """Records the wall time from the start to the end of training, with the planner's measurements and the last validation."""

    def __init__(self, file: Path) -> None:
        self.file = file
        self._began = 0.0

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        trainer.strategy.barrier()
        self._began = time.perf_counter()

    def on_train_end(self, trainer: Any, pl_module: LightningModule) -> None:
        choice = getattr(trainer.strategy, "choice", None)
        found = {
            "seconds": round(time.perf_counter() - self._began, 1),
            "loss": round(float(trainer.callback_metrics["val/loss"]), 4),
            "choice": choice and choice.best.name,
            "load": round(os.getloadavg()[0], 1),
        }
        if trainer.is_global_zero:
            self.file.write_text(json.dumps(found))


if __name__ == "__main__":  # on each node
    name, call, steps, pictures, seed, file = sys.argv[1:]
    behind_link(name, call, int(steps), pictures, int(seed), Path(file.removeprefix("--json=")))

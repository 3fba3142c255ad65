"""Whole runs of a byte GPT on four ranks behind 1 Mbit/s: from the Trainer's start to the exported model.

Validations and checkpoints are included. Starting Python and importing are not: they are the same for all methods.
A paced run has the same model and messages, but steps of a few tokens that wait as if for an accelerator. Its time does not depend
on how four ranks share the cores, and its loss means nothing.
"""

from __future__ import annotations

import argparse
import importlib
import json
import os
import tempfile
import time
import warnings
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import lightning as L  # noqa: N812
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import Tensor
from torch.utils.data import DataLoader, DistributedSampler

import lightning_dopt as dopt
from benchmarks.engine.scale.forks import Result, on_ranks
from benchmarks.support import torchft_diloco
from benchmarks.support.ranks import interface, run_ranks
from lightning_dopt.compress import BlockTopK, Compose, Sign
from lightning_dopt.engine.forecast import forecast
from lightning_dopt.export import export_checkpoint
from lightning_dopt_command.slow import interface_bytes
from recipes.llm import ByteGPT, TextFolder
from recipes.llm.model import warmup_cosine

RANKS, MBIT, ROUND, LR = 4, 1.0, 50, 3e-3
LR_TRAINED = 1e-3
"""The learning rate of runs that start from trained weights."""
SEED_TRAINED = 2
"""Orders their data: not as in pretraining (0), nor as in the runs by which the sparse method was chosen (1)."""
STEP_SECONDS = 0.13
PAUSE = 0.11
"""Seconds that a paced step waits by default; the optimizer and a few tokens take the rest."""


def _two_bits(sync_every: int, outer_lr: float = 0.7, **outer: Any) -> dopt.SlowLinkStrategy:
    """Eight fragments, each with an eighth of the round to travel."""
    codec = dopt.ErrorFeedback(Sign(bits=2))
    return dopt.SlowLinkStrategy(
        sync_every,
        fragments=8,
        overlap=sync_every // 8,
        codec=codec,
        evaluate="anchor",
        last_round=True,
        outer_lr=outer_lr,
        **outer,
    )


def _sparse() -> dopt.SlowLinkStrategy:
    """Rounds of ten steps with a fortieth of the elements. The residual takes the place of the outer momentum."""
    codec = dopt.ErrorFeedback(Compose(BlockTopK(1 / 40), Sign(bits=2)))
    options: dict[str, Any] = {"evaluate": "anchor", "last_round": True}
    return dopt.SlowLinkStrategy(10, overlap=6, outer_lr=2.0, outer_momentum=0.0, codec=codec, **options)


STRATEGIES: dict[str, Callable[[], Any]] = {
    "alone": lambda: dopt.ReplicaStrategy(evaluate="local"),
    "last_round": lambda: dopt.SlowLinkStrategy(
        ROUND, overlap=ROUND - 1, outer_lr=0.7, evaluate="anchor", last_round=True
    ),
    "two_bits": partial(_two_bits, 48),
    "two_bits_plain": partial(_two_bits, 40, outer_lr=1.5, outer_momentum=0.0),
    "two_bits_32": partial(_two_bits, 32),
    "sparse": _sparse,
    "final_mean": lambda: dopt.SlowLinkStrategy(ROUND, overlap=ROUND - 1, outer_lr=0.7, evaluate="anchor"),
    "ddp": lambda: "ddp",
}
METHODS = (*STRATEGIES, "torchft")
WITHOUT_LIMIT = ("alone", "ddp")
"""The peers for time and for loss; behind the link DDP would take five hours."""


class Pause(L.Callback):
    """Waits in every step, without a core."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds

    def on_before_backward(self, *_: Any) -> None:
        time.sleep(self.seconds)


def pretrain(steps: int, file: Path) -> Result:
    """Train with DDP, and store the weights that all ranks of later runs load, as they would a pretrained model."""
    with tempfile.TemporaryDirectory() as folder:
        return on_ranks(partial(_rank, "ddp", steps, folder, 0.0, None, file), RANKS)[0]


def measure(method: str, steps: int, pause: float = 0.0, start: Path | None = None) -> Result:
    """Return rank 0's seconds, the bytes of its interface, and the loss of the final model.

    ``pause`` makes it a paced run, and ``start`` holds trained weights.
    """
    with tempfile.TemporaryDirectory() as folder:
        if method in WITHOUT_LIMIT:
            return on_ranks(partial(_rank, method, steps, folder, pause, start), RANKS)[0]
        options = [method, f"--steps={steps}", f"--folder={folder}", f"--pause={pause}"]
        options += [f"--start={start}"] if start else []
        found = run_ranks(__name__, options, RANKS, mbit=MBIT)
    if found is None:
        raise SystemExit(f"{method} has failed")
    return found


def computed(method: str, steps: int) -> Result:
    """Return the bytes and the virtual seconds of the same run with 130 ms per step, without training."""
    shapes = {name: p.shape for name, p in ByteGPT(n_layer=4, n_head=4, n_embd=144, context=64).named_parameters()}
    plan = dopt.plans.diloco(ROUND, outer_momentum=0.5) if method == "diloco" else STRATEGIES[method]().plan
    cost = forecast(plan, RANKS, shapes, steps, dopt.Link(MBIT), STEP_SECONDS)
    return {"sent": cost.total_bytes, "seconds": cost.total_seconds, "alone": steps * STEP_SECONDS}


def _with_trainer(method: str, model: ByteGPT, data: TextFolder, steps: int, folder: str, pause: float) -> None:
    callbacks = [ModelCheckpoint(folder, every_n_train_steps=steps // 4), *([Pause(pause)] if pause else [])]
    local = int(os.environ.get("LOCAL_WORLD_SIZE", RANKS if method in WITHOUT_LIMIT else 1))
    trainer = L.Trainer(
        strategy=STRATEGIES[method](), accelerator="cpu", devices=local, num_nodes=RANKS // local, max_steps=steps,
        val_check_interval=steps // 4, callbacks=callbacks, logger=False, enable_progress_bar=False, enable_model_summary=False,
    )  # fmt: skip
    trainer.fit(model, data)
    trainer.save_checkpoint(f"{folder}/final.ckpt")
    if trainer.is_global_zero:
        export_checkpoint(f"{folder}/final.ckpt", f"{folder}/model")


def _with_torchft(model: ByteGPT, data: TextFolder, steps: int, folder: str) -> None:
    """The same model, data and schedule in a plain loop, without validations and checkpoints."""
    optimizer = model.configure_optimizers()["optimizer"]
    lr = optimizer.defaults["lr"]
    windows: Any = data._train
    sampler: Any = DistributedSampler(windows, RANKS, int(os.environ["RANK"]))

    def batches() -> Iterator[Tensor]:
        for step, batch in enumerate(
            DataLoader(windows, data.batch_size, sampler=sampler, collate_fn=lambda rows: rows)
        ):
            for group in optimizer.param_groups:
                group["lr"] = lr * warmup_cosine(step, steps // 10, steps)
            yield batch

    torchft_diloco.train(model, optimizer, batches(), ByteGPT._loss, steps, ROUND, momentum=0.5)
    if os.environ["RANK"] == "0":
        torch.save(model.state_dict(), f"{folder}/model.pt")


def _wait_for_imports(folder: str) -> None:
    """Return when all ranks have imported what they need, so that the clock does not count it."""
    importlib.import_module("torch._dynamo")  # the first optimizer would
    Path(folder, f"ready{os.environ['RANK']}").touch()
    while len(list(Path(folder).glob("ready*"))) < RANKS:
        time.sleep(0.05)


def _rank(method: str, steps: int, folder: str, pause: float, start: Path | None, end: Path | None = None) -> Result:
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    L.seed_everything(0, verbose=False)
    lr = LR_TRAINED if start else LR
    model = ByteGPT(n_layer=4, n_head=4, n_embd=144, context=64, lr=lr, warmup_steps=steps // 10, max_steps=steps)
    if start:
        model.load_state_dict(torch.load(start))
    if pause:
        data = TextFolder(context=2, batch_size=1, max_bytes=100_000, val_fraction=0.0005)
    else:
        data = TextFolder(
            context=64, batch_size=8, max_bytes=4_000_000, val_fraction=0.006, seed=SEED_TRAINED if start else 0
        )
    data.setup("fit")
    _wait_for_imports(folder)
    begun = time.perf_counter()
    if method == "torchft":
        _with_torchft(model, data, steps, folder)
    else:
        _with_trainer(method, model, data, steps, f"{folder}/run", pause)
    seconds, name = time.perf_counter() - begun, interface()
    if os.environ["RANK"] != "0":
        return {}
    if end:
        torch.save(model.state_dict(), end)
    with torch.no_grad():
        losses = torch.stack([model.eval()._loss(batch) for batch in data.val_dataloader()])
    sent = interface_bytes(name)[0] if name and method not in WITHOUT_LIMIT else None
    return {"steps": steps, "seconds": seconds, "sent": sent, "loss": float(losses.mean())}


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="One rank; see python -m benchmarks.engine.scale frontier.")
    parser.add_argument("method", choices=METHODS)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--folder", required=True)
    parser.add_argument("--json", type=Path, required=True)
    parser.add_argument("--pause", type=float, default=0.0)
    parser.add_argument("--start", type=Path)
    args = parser.parse_args()
    if result := _rank(args.method, args.steps, args.folder, args.pause, args.start):
        args.json.write_text(json.dumps(result))

"""Blocks that learn on their own, beside backpropagation: accuracy, memory and time.

``python -m benchmarks.strategies.local_learning.blocks --data FOLDER`` trains the tiny ConvNeXt of the vision recipe on digits
and on CIFAR-10 (files in ``FOLDER``), with backpropagation and with AugLocal in ``--cuts`` blocks. Memory is what a training of
three steps adds to the process at its peak: activations, gradients and states of the optimizer.

Then it counts the activations that a deeper network keeps (``--only activations``).
"""

from __future__ import annotations

import argparse
import ctypes
import json
import logging
import multiprocessing
import statistics
import time
import warnings
from pathlib import Path
from typing import Any

import lightning as L  # noqa: N812
import torch
from torch import Tensor
from torch.autograd.graph import saved_tensors_hooks
from torch.nn import functional

from lightning_dopt.callbacks import LocalLearning
from lightning_dopt.strategies.local_learning import AugLocal, LocalBlocks
from recipes.llm import ByteGPT
from recipes.vision.data import ImageData
from recipes.vision.model import TimmClassifier

OPTIONS: dict[str, Any] = {
    "logger": False,
    "enable_checkpointing": False,
    "enable_progress_bar": False,
    "enable_model_summary": False,
    "num_sanity_val_steps": 0,
    "accelerator": "cpu",
}
MMAP_THRESHOLD = -3


def task(args: argparse.Namespace, dataset: str, batch: int) -> tuple[TimmClassifier, ImageData]:
    """The model and the data of the vision recipe."""
    data = ImageData(dataset, args.data, batch_size=batch)  # type: ignore[arg-type]
    depths = {"depths": [args.blocks] * 4}
    return TimmClassifier(in_chans=data.in_chans, lr=args.lr, model_args=depths), data  # type: ignore[arg-type]


def callbacks(args: argparse.Namespace, depth: int) -> list[L.Callback]:
    """The callback with this depth of the first head; 0 for backpropagation."""
    return [LocalLearning(AugLocal(depth), args.cuts)] if depth else []


class ProcessorTimer(L.Callback):
    """Processor time of each step, which other programs do not change."""

    def __init__(self) -> None:
        self.steps: list[float] = []

    def on_train_batch_start(self, *_: Any) -> None:
        self.began = time.process_time()

    def on_train_batch_end(self, *_: Any) -> None:
        self.steps.append(time.process_time() - self.began)


def accuracy(args: argparse.Namespace, dataset: str, depth: int, seed: int) -> dict[str, float]:
    """Train, and measure the validation accuracy at the end and the median processor time of a step."""
    L.seed_everything(seed, verbose=False)
    model, data = task(args, dataset, args.batch)
    timer = ProcessorTimer()
    epochs = args.epochs[dataset == "cifar10"]
    trainer = L.Trainer(
        max_epochs=epochs, check_val_every_n_epoch=epochs, callbacks=[timer, *callbacks(args, depth)], **OPTIONS
    )
    trainer.fit(model, datamodule=data)
    return {"accuracy": float(trainer.callback_metrics["val/acc"]), "seconds": statistics.median(timer.steps)}


def memory(args: argparse.Namespace, dataset: str, depth: int) -> dict[str, float]:
    """Bytes that three steps of training add to this process at their peak."""
    ctypes.CDLL(None).mallopt(MMAP_THRESHOLD, 65536)  # freed tensors go back to the system at once
    L.seed_everything(0, verbose=False)
    model, data = task(args, dataset, args.memory_batch)
    before: list[int] = []

    class Start(L.Callback):
        def on_train_start(self, *_: Any) -> None:
            Path("/proc/self/clear_refs").write_text("5")  # resets the peak
            before.append(_resident("VmRSS"))

    trainer = L.Trainer(max_steps=3, limit_val_batches=0, callbacks=[Start(), *callbacks(args, depth)], **OPTIONS)
    trainer.fit(model, datamodule=data)
    return {"bytes": float(_resident("VmHWM") - before[0])}


def _resident(name: str) -> int:
    lines = Path("/proc/self/status").read_text().splitlines()
    return 1024 * int(next(line for line in lines if line.startswith(name)).split()[1])


def alone(work: Any, *given: Any) -> dict[str, float]:
    """Run a function in a process of its own."""
    context = multiprocessing.get_context("fork")
    mine, theirs = context.Pipe()

    def serve() -> None:
        quiet()
        theirs.send(work(*given))

    process = context.Process(target=serve)
    process.start()
    found: dict[str, float] = mine.recv()
    process.join()
    return found


def quiet() -> None:
    """One thread, no banners."""
    torch.set_num_threads(1)
    warnings.filterwarnings("ignore")
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)


def learn(args: argparse.Namespace) -> dict[str, Any]:
    """All methods on each data set."""
    found: dict[str, Any] = {}
    for dataset in args.datasets:
        for depth in (0, *args.depth):
            method = f"AugLocal({depth})" if depth else "backpropagation"
            began = time.monotonic()
            runs = [alone(accuracy, args, dataset, depth, seed) for seed in range(args.seeds)]
            peak = alone(memory, args, dataset, depth)["bytes"]
            found[f"{dataset} {method}"] = {"runs": runs, "bytes": peak}
            seen = ", ".join(f"{100 * run['accuracy']:.1f} %" for run in runs)
            step = 1e3 * statistics.mean(run["seconds"] for run in runs)
            print(f"{dataset:<8}{method:<17}{seen}  {step:.0f} ms per step  {peak / 1e6:.0f} MB", end="  ")
            print(f"({time.monotonic() - began:.0f} s)", flush=True)
    return found


class Kept:
    """A tensor that is kept for a backward pass; ``most`` is the largest sum of their bytes so far."""

    now = most = 0

    def __init__(self, tensor: Tensor) -> None:
        self.tensor = tensor
        Kept.now += tensor.nbytes
        Kept.most = max(Kept.most, Kept.now)

    def __del__(self) -> None:
        Kept.now -= self.tensor.nbytes


def activations() -> dict[str, Any]:
    """Bytes kept for backward passes in one step of a byte GPT of eight layers, by the number of blocks."""
    found = {}
    text = torch.randint(256, (16, 65), generator=torch.Generator().manual_seed(0))
    inputs, targets = text[:, :-1], text[:, 1:].flatten()
    for cuts in (1, 2, 4, 8):
        torch.manual_seed(0)
        model = ByteGPT(n_layer=8, n_head=4, n_embd=64, context=64, tie_weights=False)
        blocks = LocalBlocks(model, cuts, inputs[:2], AugLocal(1))
        Kept.now = Kept.most = 0
        with saved_tensors_hooks(Kept, lambda kept: kept.tensor):
            blocks.loss(inputs, lambda y: functional.cross_entropy(y.flatten(0, 1), targets)).backward()
        found[f"{cuts} blocks"] = Kept.most
        print(f"{cuts} blocks  {Kept.most / 1e6:.1f} MB kept for backward passes", flush=True)
    return found


def main() -> None:
    p = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    p.add_argument("--data", default="data", help="folder with the files of CIFAR-10")
    p.add_argument("--datasets", nargs="+", default=["digits", "cifar10"], choices=("digits", "cifar10"))
    p.add_argument("--cuts", type=int, default=4)
    p.add_argument("--depth", nargs="+", type=int, default=[1, 2], help="layers in the first auxiliary head")
    p.add_argument("--blocks", type=int, default=1, help="of each of the four stages of the ConvNeXt")
    p.add_argument("--epochs", nargs=2, type=int, default=[10, 8], help="for digits and for CIFAR-10")
    p.add_argument("--seeds", type=int, default=2)
    p.add_argument("--batch", type=int, default=64)
    p.add_argument("--memory-batch", type=int, default=256)
    p.add_argument("--lr", type=float, default=2e-3)
    p.add_argument("--only", choices=("learn", "activations"), help="one part")
    p.add_argument("--json", default="")
    args = p.parse_args()
    quiet()
    found: dict[str, Any] = {}
    if args.only in (None, "learn"):
        found |= learn(args)
    if args.only in (None, "activations"):
        found |= activations()
    if args.json:
        Path(args.json).write_text(json.dumps(found, indent=1))


if __name__ == "__main__":
    main()

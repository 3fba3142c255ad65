"""Processor time of an optimizer step of a tiny model: what a strategy costs besides computing and waiting.

``python -m benchmarks.host_time`` trains eight layers of 64 x 64 with each method on two processes of its own. The methods take
turns of 50 steps, so that changes of the machine's speed reach all alike. Each round starts new processes, because their places in
memory change times by a few percent. It prints the processor time per optimizer step and rank, and its ratio to that of a
baseline in the same turn: median and range of the rounds. Needs Linux.

Methods: ``single`` (no communication), ``ddp`` (Lightning's DDPStrategy), ``gradients`` (the mean gradient), ``parameters``
(averaged after every step), ``gossip``, ``int8`` (``compressed_ddp`` with int8), ``local`` (DiLoCo between two rounds). With AdamW:
``ddp_adamw``, and the plans that send about one bit per parameter.

Each turn includes one step that is logged. The first two turns are not counted: the first log of a fit takes some milliseconds.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import time
import warnings
from functools import partial
from multiprocessing import get_context
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any

import lightning as L  # noqa: N812
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

import lightning_dopt as dopt
from recipes._common.options import Options
from recipes._common.processes import on_ranks

METHODS = ("single", "ddp", "gradients", "parameters", "gossip", "int8", "local")
WITH_ADAMW = ("ddp_adamw", "distributed_lion", "demo", "one_bit_adam", "dion", "efficient_adam", "drive")
BASES = ("ddp", "single", "ddp_adamw")
"""Methods that others are compared with."""
TURN = 50
"""Steps of a turn; Lightning's default of ``log_every_n_steps``."""
WARMUP = 2
"""Turns that are not counted."""


class Layers(L.LightningModule):
    """Eight linear layers.

    Args:
        adamw: Whether to train with AdamW instead of SGD.
        layers: Number of layers.
        width: Their width.
    """

    def __init__(self, adamw: bool = False, layers: int = 8, width: int = 64) -> None:
        super().__init__()
        self.adamw = adamw
        self.layers = nn.Sequential(*(nn.Linear(width, width) for _ in range(layers)))

    def training_step(self, batch: Tensor) -> Tensor:
        return self.layers(batch).square().mean()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        if self.adamw:
            return torch.optim.AdamW(self.parameters(), lr=1e-3)
        return torch.optim.SGD(self.parameters(), lr=0.01)


class Turns(L.Callback):
    """Sends the processor time of each turn through a pipe, and waits there for the next turn."""

    def __init__(self, pipe: Connection) -> None:
        self.pipe = pipe
        self.start = 0.0

    def on_train_batch_start(self, trainer: L.Trainer, module: L.LightningModule, batch: Any, index: int) -> None:
        if index % TURN == 0:
            self.pipe.send(time.process_time() - self.start)
            self.pipe.recv()
            self.start = time.process_time()


def strategy(method: str) -> Any:
    if method == "single":
        return "auto"
    if method in ("ddp", "ddp_adamw"):
        return L.pytorch.strategies.DDPStrategy()
    if method == "gradients":
        return dopt.ReplicaStrategy(dopt.Sync(what="gradients"))
    if method == "parameters":
        return dopt.ReplicaStrategy(dopt.Sync())
    if method == "gossip":
        return dopt.GossipStrategy()
    if method == "int8":
        return dopt.CompressedDDPStrategy(codec=dopt.Int8())
    if method == "local":
        return dopt.DiLoCoStrategy(sync_every=10**6)
    if method == "one_bit_adam":
        return dopt.OneBitAdamStrategy(dense_steps=5)
    return dopt.ReplicaStrategy(plan=method)


def fit(method: str, turns: int, pipes: list[Connection], rank: int) -> None:
    """Train as one of two ranks; with ``single`` each on its own."""
    warnings.simplefilter("ignore")
    torch.manual_seed(0)
    devices = 1 if method == "single" else 2
    trainer = L.Trainer(
        accelerator="cpu", devices=devices, strategy=strategy(method), max_epochs=1, logger=False,
        enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False, callbacks=[Turns(pipes[rank])],
        log_every_n_steps=TURN,
    )  # fmt: skip
    data: Any = torch.randn((turns * TURN + 1) * devices, 8, 64)
    loader = DataLoader(data, batch_size=None, shuffle=True)  # on several ranks Lightning shuffles in any case
    trainer.fit(Layers(method in WITH_ADAMW), loader)


class Fit:
    """The two processes of a method, which train only when asked to."""

    def __init__(self, method: str, turns: int) -> None:
        context = get_context("fork")
        self.method = method
        self.pipes, theirs = zip(*(context.Pipe() for _ in range(2)), strict=True)
        self.launcher = context.Process(target=on_ranks, args=(partial(fit, method, turns, list(theirs)), 2))
        self.launcher.start()

    def start_turn(self) -> None:
        for pipe in self.pipes:
            pipe.send(None)

    def seconds(self) -> float:
        """Wait for the end of the turn, and return its processor time per step and rank."""
        for pipe in self.pipes:
            if pipe not in wait([pipe, self.launcher.sentinel]):
                raise SystemExit(f"{self.method} has failed")
        return statistics.mean(pipe.recv() for pipe in self.pipes) / TURN


def one_round(methods: list[str], turns: int) -> dict[str, list[float]]:
    """Seconds per step in each turn, by method."""
    fits = [Fit(method, WARMUP + turns) for method in methods]
    times: dict[str, list[float]] = {method: [] for method in methods}
    try:
        for one in fits:
            one.seconds()  # until it has started
        for _ in range(WARMUP + turns):
            for one in fits:
                one.start_turn()
                times[one.method].append(one.seconds())
    finally:
        for one in fits:
            one.launcher.kill()
            one.launcher.join()
    return {method: values[WARMUP:] for method, values in times.items()}


def ratios(rounds: list[dict[str, list[float]]], method: str, base: str) -> list[float]:
    """For each round, the median of the ratios of its turns."""
    return [statistics.median(a / b for a, b in zip(times[method], times[base], strict=True)) for times in rounds]


def report(rounds: list[dict[str, list[float]]], path: Path | None) -> None:
    bases = [base for base in BASES if base in rounds[0]]
    print(f"{'method':<18}{'us/step':>10}" + "".join(f"{'/ ' + base:>25}" for base in bases))
    rows = {}
    for method in rounds[0]:
        microseconds = 1e6 * statistics.median(seconds for times in rounds for seconds in times[method])
        found = {base: [round(ratio, 3) for ratio in ratios(rounds, method, base)] for base in bases}
        rows[method] = {"us": round(microseconds), **found}
        cells = (f"{statistics.median(own):>10.3f} ({min(own):.2f} to {max(own):.2f})" for own in found.values())
        print(f"{method:<18}{microseconds:>10.0f}{''.join(cells)}")
    if path is not None:
        lines = ",\n".join(f"{json.dumps(method)}: {json.dumps(row)}" for method, row in rows.items())
        path.write_text(f"{{\n{lines}\n}}\n")


def main() -> None:
    parser = Options(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--methods", nargs="+", default=[*METHODS, *WITH_ADAMW], choices=[*METHODS, *WITH_ADAMW])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--turns", type=int, default=10, help="per round")
    parser.add_argument("--json", type=Path, help="file for the ratios of all rounds")
    args = parser.parse_args()
    for option in ("rounds", "turns"):
        if getattr(args, option) < 1:
            parser.error(f"--{option} {getattr(args, option)}: must be at least 1")
    rounds = []
    for number in range(args.rounds):
        print(f"round {number + 1} of {args.rounds}", file=sys.stderr, flush=True)
        rounds.append(one_round(list(dict.fromkeys(args.methods)), args.turns))
    report(rounds, args.json)


if __name__ == "__main__":
    main()

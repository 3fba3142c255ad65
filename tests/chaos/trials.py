"""Runs that are attacked from outside at random moments, and what must be left of them."""

from __future__ import annotations

import inspect
import os
import random
import resource
import signal
import tempfile
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
from lightning.pytorch import Callback, LightningModule, Trainer, seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint, OnExceptionCheckpoint
from torch import Tensor, nn
from torch.utils.data import DataLoader

import lightning_dopt as dopt
from tests.support.broken import Processes
from tests.support.trainer_tools import regression, trainer

RANKS, STEPS, EVERY = 2, 40, 5
TIMEOUT, GRACE = 8.0, 20.0  # of the strategy; of what comes after it
OPTIONS: Any = {"timeout": timedelta(seconds=TIMEOUT)}

STRATEGIES: dict[str, Callable[[], Any]] = {
    "diloco": lambda: dopt.DiLoCoStrategy(4, **OPTIONS),
    "streaming": lambda: dopt.ReplicaStrategy(plan=dopt.plans.streaming_diloco(6, fragments=2, overlap=1), **OPTIONS),
    "gossip": lambda: dopt.GossipStrategy(**OPTIONS),
    "compressed_ddp": lambda: dopt.CompressedDDPStrategy(**OPTIONS),
    "sharded": lambda: dopt.ShardedStrategy(**OPTIONS),
    "pipeline": lambda: dopt.PipelineStrategy(network="net", num_microbatches=2, **OPTIONS),
    "async_gossip": lambda: dopt.AsyncGossipStrategy(**OPTIONS),
    "async_local": lambda: dopt.AsyncLocalStrategy(**OPTIONS),
}
INEXACT = {"async_gossip", "async_local", "sharded"}
"""What is resumed need not be equal: asynchronous runs differ anyway, and sharded ones keep no random states, as with Lightning."""


class Module(LightningModule):
    """Dropout and Adam, so that a resume that forgets anything shows."""

    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Linear(4, 32), nn.Dropout(0.2), nn.Tanh(), nn.Linear(32, 1))
        self.example_input_array = torch.zeros(4, 4)

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        """Squared error."""
        return (self.net(batch[0]) - batch[1]).square().mean()

    def configure_optimizers(self) -> Any:
        """Adam."""
        return torch.optim.Adam(self.parameters(), 0.01)


class Slowly(Callback):
    """Time for an attack between steps; a disk that is full from step ``full`` on."""

    def __init__(self, full: int) -> None:
        self.full = full

    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, *_: Any) -> None:
        """A step is done."""
        time.sleep(0.02)
        if trainer.global_step == self.full:
            signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
            resource.setrlimit(resource.RLIMIT_FSIZE, (500, resource.RLIM_INFINITY))


def fit(
    name: str, folder: Path, rank: int, ckpt: Path | None = None, slowly: bool = False, full: int = 0, workers: int = 0
) -> None:
    """One run; what this rank ends with is written to ``folder``."""
    os.setsid()  # as under torchrun, a rank and its loader's workers are one process group
    seed_everything(1, verbose=False)
    points = ModelCheckpoint(folder, filename="last", every_n_train_steps=EVERY, enable_version_counter=False)
    callbacks = [points, OnExceptionCheckpoint(str(folder), "stopped"), *([Slowly(full)] if slowly else [])]
    fitter = trainer(STRATEGIES[name](), RANKS, max_steps=STEPS, callbacks=callbacks)
    module = Module()
    strict = ckpt and "weights_only" in inspect.signature(fitter.fit).parameters  # since Lightning 2.6
    loader = DataLoader(regression(4 * RANKS * 12).dataset, 4, shuffle=True, num_workers=workers)
    fitter.fit(module, loader, ckpt_path=ckpt, **({"weights_only": True} if strict else {}))
    held = [p.to_local() if hasattr(p, "to_local") else p for p in module.parameters()]
    torch.save([p.detach().cpu() for p in held if not p.is_meta], folder / f"end{rank}")


class Trials:
    """Attacks on runs of all strategies.

    Args:
        seed: Of the random moments and victims.
    """

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self._right: dict[str, list[Any]] = {}

    def run(self, name: str, event: str) -> str:
        """What is wrong after an attack; nothing if all is right.

        The others must end in time and name who is gone. A checkpoint must be whole, and the run that goes on from it must end as
        one that nobody has disturbed.
        """
        folder = Path(tempfile.mkdtemp(prefix="chaos"))
        full = self.random.randrange(EVERY + 1, STEPS - EVERY) if event == "full disk" else 0
        # The limit that stands for a full disk would also hit the shared memory of workers.
        workers = 0 if full else self.random.choice((0, 1, 2))
        with Processes(
            lambda rank: fit(name, folder, rank, slowly=True, full=full, workers=workers), RANKS
        ) as processes:
            deadline = time.monotonic() + TIMEOUT + GRACE
            while not (folder / "last.ckpt").exists() and time.monotonic() < deadline:
                time.sleep(0.005)
            time.sleep(self.random.uniform(0.0, 0.6))
            victim = self.random.randrange(RANKS)
            EVENTS[event]([processes.pid(rank) for rank in range(RANKS)], victim)
            try:
                ended = processes.join(time.monotonic() - processes.start + TIMEOUT + GRACE)
            except AssertionError as error:
                return str(error).splitlines()[0]
        codes = {rank: one.code for rank, one in ended.items()}
        if event == "pause" and set(codes.values()) != {0}:
            return f"a pause ended the run: {codes}"
        other = ended[1 - victim]
        if (
            event == "kill one"
            and other.code
            and f"rank {victim}" not in other.text
            and f"rank(s) {victim}" not in other.text
        ):
            return f"rank {1 - victim} does not name rank {victim}: {other.errors}"
        if codes[0] == 0 and not (folder / "end0").exists():
            return "an unfinished run has reported success"
        if event in STOPS and any("DataLoader worker" in one.text for one in ended.values()):
            return "the signal has ended the workers of a loader"
        told = event in STOPS and (folder / "stopped.ckpt").exists()
        return (
            "" if event == "pause" else self._finished(name, folder, folder / ("stopped.ckpt" if told else "last.ckpt"))
        )

    def _finished(self, name: str, folder: Path, ckpt: Path | None) -> str:
        for old in folder.glob("end*"):
            old.unlink()
        with Processes(lambda rank: fit(name, folder, rank, ckpt), RANKS) as processes:
            ended = processes.join(TIMEOUT + GRACE)
        if any(one.code for one in ended.values()):
            return f"cannot go on from {ckpt}: {ended[0].errors or ended[0].text[-300:]}"
        found = [torch.load(folder / f"end{rank}") for rank in range(RANKS)]
        if ckpt is None:
            self._right[name] = found
        elif name not in self._right:
            self._finished(name, Path(tempfile.mkdtemp(prefix="chaos")), None)
        same = all(
            torch.equal(a.nan_to_num(), b.nan_to_num())
            for one, other in zip(found, self._right[name], strict=True)
            for a, b in zip(one, other, strict=True)
        )
        return "" if same or name in INEXACT else f"went on from {ckpt} and ended elsewhere"


def _kill_one(pids: list[int], victim: int) -> None:
    os.kill(pids[victim], signal.SIGKILL)


def _to_all(which: signal.Signals, kill: Callable[[int, int], None] = os.kill) -> Callable[[list[int], int], None]:
    def send(pids: list[int], victim: int) -> None:
        for pid in pids:
            kill(pid, which)

    return send


def _pause(pids: list[int], victim: int) -> None:
    os.kill(pids[victim], signal.SIGSTOP)
    time.sleep(TIMEOUT / 4)
    os.kill(pids[victim], signal.SIGCONT)


STOPS: dict[str, Callable[[list[int], int], None]] = {
    "SIGTERM": _to_all(signal.SIGTERM),
    "groups": _to_all(signal.SIGTERM, os.killpg),
    "one group": lambda pids, victim: os.killpg(pids[victim], signal.SIGTERM),
    "Ctrl-C": _to_all(signal.SIGINT, os.killpg),
}
EVENTS: dict[str, Callable[[list[int], int], None]] = {
    "kill one": _kill_one,
    "kill all": _to_all(signal.SIGKILL),
    **STOPS,
    "pause": _pause,
    "full disk": lambda pids, victim: None,
}

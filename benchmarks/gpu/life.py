"""The life of a row of the table on a device, compared with an uninterrupted run on the CPU.

On the device: sanity check, training with validation and checkpoints, SIGTERM, a new Trainer that resumes to the end, then
``validate``, ``test`` and ``predict``.
"""

from __future__ import annotations

import math
import os
import re
import signal
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import lightning as L  # noqa: N812
import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import ModelCheckpoint, OnExceptionCheckpoint
from lightning.pytorch.strategies import StrategyRegistry
from lightning.pytorch.utilities.exceptions import SIGTERMException
from torch import Tensor

from benchmarks.gpu.ranks import Place, Ranks
from benchmarks.gpu.table import TABLE, Row
from benchmarks.gpu.tasks import Task, classify
from lightning_dopt.processes import stop_signal

SIGNALED = 3
"""The step after which the last rank gets SIGTERM."""
SAVED = 4
"""Where ranks stop each on its own: the step of the checkpoint that they resume from. The signal comes after the next one."""
EXACT, ROUNDED, ALIKE = 1e-4, 0.05, 0.9
"""Largest distances between two runs, as shares of the way that training took: with the same kernels and random numbers; with
other kernels; with other random numbers."""
SEEDS = (1, 2, 3)
"""Even with the same kernels, a device takes some sums in another order than the CPU, and a last bit can change the code of a
lossy codec. That is chance, so a row that only agrees within :data:`ROUNDED` gets the next seed, with a warning."""
_CLOCKS = re.compile(r"_s$|seconds|stall|health/|idle|overhead|total_bytes")
"""Metrics that depend on the clock or on the backend."""


class SlightDifferenceError(AssertionError):
    """The weights of two runs differ by more than their limit, but by no more than :data:`ROUNDED`."""


class RetryWarning(UserWarning):
    """A row is run again with another seed."""


@dataclass
class Result:
    """What a rank has at the end: the weights, their way since the start, metrics and predictions."""

    weights: Tensor
    way: float
    metrics: dict[str, float]
    predictions: Tensor


class Terminate(L.Callback):
    """Sends SIGTERM to this process after a step."""

    def __init__(self, step: int) -> None:
        self.step = step

    def on_train_batch_end(self, trainer: L.Trainer, *_: Any) -> None:
        """Send the signal."""
        if trainer.global_step == self.step:
            os.kill(os.getpid(), signal.SIGTERM)


class Start(L.Callback):
    """Keeps the weights before and after the strategy's setup, which may shard them, replace layers, or give stages away."""

    def __init__(self) -> None:
        self.weights: list[Tensor] = []

    def setup(self, trainer: L.Trainer, module: L.LightningModule, stage: str) -> None:
        """Keep them."""
        self.weights.append(weights_of(module))

    def on_train_start(self, trainer: L.Trainer, module: L.LightningModule) -> None:
        """Keep them again."""
        self.weights.append(weights_of(module))

    def way(self, end: Tensor) -> float:
        """The distance from the start."""
        return float((end - next(start for start in self.weights if start.shape == end.shape)).norm())


def weights_of(module: L.LightningModule) -> Tensor:
    """All parameters as one vector on the host; of a sharded model this rank's shards."""
    tensors = [p.to_local() if hasattr(p, "to_local") else p for p in module.parameters()]
    return torch.cat([torch.zeros(0), *(t.detach().cpu().double().reshape(-1) for t in tensors if not t.is_meta)])


def _trainer(place: Place, row: Row, *more: L.Callback) -> L.Trainer:
    options, layout = dict(row.options), {}
    if row.strategy == "elastic_diloco":
        options |= {
            "worker": place.rank,
            "workers": place.size,
            "lighthouse": (place.folder / "lighthouse").read_text(),
        }
        layout = {"devices": 1, "num_nodes": 1}
    elif row.nodes > 1 and place.accelerator != "cuda" and not place.shares:
        # Real nodes on one machine would share GPUs, which NCCL refuses. There, `within` alone makes the two levels.
        devices = place.size // row.nodes
        os.environ.update(NODE_RANK=str(place.rank // devices), LOCAL_RANK=str(place.rank % devices))
        layout = {"devices": devices, "num_nodes": row.nodes}
    if row.strategy == "sites":
        options["url"] = place.folder / "run"
    if isinstance(row.strategy, str):
        entry = StrategyRegistry[row.strategy]
        strategy = entry["strategy"](**entry["init_params"] | options)
    else:
        strategy = row.strategy(**options)
    callbacks = [*row.callbacks(str(place.folder)), *more]
    return place.trainer(strategy, max_steps=row.steps, num_sanity_val_steps=1, callbacks=callbacks, **layout)


def _fit(place: Place, row: Row, trainer: L.Trainer, seed: int, path: Path | None = None) -> Task:
    L.seed_everything(seed, verbose=False)
    task = classify(row.module(), place, row.steps, row.poisson) if row.recipe is None else row.recipe(place)
    trainer.fit(task.module, ckpt_path=path, **task.fit)
    return task


def _interrupted(place: Place, row: Row, seed: int) -> Path:
    """Train until SIGTERM. Returns the checkpoint to resume from."""
    callbacks: list[L.Callback] = [ModelCheckpoint(place.folder, "{step}", every_n_train_steps=SAVED, save_top_k=-1)]
    if row.alone:
        callbacks.append(Terminate(SAVED + 1))
    else:
        callbacks.append(OnExceptionCheckpoint(place.folder, "stopped"))
        # A run that continues without lost ranks stops only for rank 0.
        signaled = 0 if row.options.get("on_lost_peer") == "continue" else place.size - 1
        callbacks.append(Terminate(SIGNALED if place.rank == signaled else -1))
    trainer = _trainer(place, row, *callbacks)
    try:
        with mock.patch.object(stop_signal, "PATIENCE", 0.0):
            _fit(place, row, trainer, seed)
    except SIGTERMException:
        return place.folder / (f"step={SAVED}.ckpt" if row.alone else "stopped.ckpt")
    raise AssertionError("SIGTERM has not stopped the run")


@contextmanager
def _lighthouse(place: Place) -> Iterator[None]:
    """Make each rank a run of its own, with a lighthouse on rank 0 for as long as any needs it."""
    from lightning_dopt.strategies.elastic.runtime.workers import Lighthouse

    os.environ.update(LOCAL_RANK="0", NODE_RANK="0", DOPT_HOST="localhost", RUST_LOG="error")
    del os.environ["MASTER_PORT"]
    store = dist.FileStore(str(place.folder / "store"))
    with ExitStack() as stack:
        if place.rank == 0:
            address = stack.enter_context(Lighthouse("127.0.0.1:0", place.size, 60.0, 5.0, "localhost")).address
            (place.folder / "lighthouse").write_text(address)
            store.set("address", address)
        store.get("address")
        yield
        store.set(f"done/{place.rank}", "")
        store.wait([f"done/{rank}" for rank in range(place.size)])


def live(place: Place, name: str, interrupted: bool, seed: int) -> Result:
    """Run a row on one rank."""
    row = TABLE[name]
    with ExitStack() as stack:
        if row.strategy == "elastic_diloco":
            stack.enter_context(_lighthouse(place))
        path = _interrupted(place, row, seed) if interrupted else None
        start = Start()
        trainer = _trainer(place, row, start)
        task = _fit(place, row, trainer, seed, path)
        assert trainer.global_step == row.steps
        assert trainer.strategy.root_device.type == place.accelerator
        metrics = dict(trainer.callback_metrics)
        for stage, data in ((trainer.validate, task.validate), (trainer.test, task.test)):
            found = stage(task.module, verbose=False, **data)[0] if data is not None else {}
            metrics |= {f"{stage.__name__}/{key}": value for key, value in found.items()}
        predictions: Any = trainer.predict(task.module, **task.predict) if task.predict is not None else [torch.ones(1)]
    numbers = {key: float(value) for key, value in metrics.items() if not _CLOCKS.search(key)}
    numbers = {key: value for key, value in numbers.items() if not key.startswith(row.ignored)}
    weights = weights_of(task.module)
    return Result(weights, start.way(weights), numbers, torch.cat(predictions).cpu())


def compare(found: Result, expected: Result, limit: float) -> float:
    """Return the distance of the weights of two runs, as a share of the way that training took.

    Raises:
        AssertionError: weights, predictions or metrics differ by more than ``limit``.
    """
    assert expected.way > 0, "the weights have not moved"
    apart = float((found.weights - expected.weights).norm()) / expected.way
    if not apart <= limit:
        kind = SlightDifferenceError if apart <= ROUNDED else AssertionError
        raise kind(f"the weights are {apart:.2g} of their way apart")
    error = float((found.predictions - expected.predictions).norm() / expected.predictions.norm())
    assert error <= limit, f"predictions differ by {error:.2g}"
    assert found.metrics.keys() == expected.metrics.keys(), (
        f"other metrics: {found.metrics.keys() ^ expected.metrics.keys()}"
    )
    for key, value in expected.metrics.items():
        if limit == EXACT or key.endswith("loss"):
            equal = math.isclose(
                found.metrics[key], value, rel_tol=10 * limit if limit == EXACT else limit, abs_tol=1e-6
            )
            assert equal, f"{key} is {found.metrics[key]:.6g} instead of {value:.6g}"
    return apart


def check(
    ranks: Ranks, name: str, accelerator: str, real: bool = False, shares: bool = False, timeout: float = 300.0
) -> float:
    """Run a row on a device and on the CPU. Returns the largest distance of their weights, see :func:`compare`.

    Args:
        ranks: Run it.
        name: Name of the row.
        accelerator: As in ``Trainer``.
        real: Whether the device has other kernels than the CPU. Then the run is also compared with an uninterrupted one there.
        shares: See :class:`~benchmarks.gpu.ranks.Place`.
        timeout: The seconds of each run.

    Raises:
        AssertionError: the runs differ.
        RankError: one has failed.
    """
    row = TABLE[name]
    limits = {}
    if not row.dropout:
        limits["cpu"] = (ALIKE if row.seeded else ROUNDED) if real else EXACT
    if row.dropout or real:
        limits[accelerator] = EXACT
    limits = {reference: max(limit, row.by_timing) for reference, limit in limits.items()}

    def distance(seed: int) -> float:
        found = ranks.run(live, row.ranks, accelerator, name, True, seed, shares=shares, timeout=timeout)
        distances = []
        for reference, limit in limits.items():
            expected = ranks.run(live, row.ranks, reference, name, row.restarts, seed, shares=shares, timeout=timeout)
            distances += [compare(*pair, limit) for pair in zip(found, expected, strict=True)]
        return max(distances)

    if limits.get("cpu") == EXACT:
        return first_that_agrees(distance)
    return distance(SEEDS[0])


def first_that_agrees(distance: Callable[[int], float]) -> float:
    """Return the distance with the first of :data:`SEEDS` with which the runs do not differ slightly."""
    for seed in SEEDS[:-1]:
        try:
            return distance(seed)
        except SlightDifferenceError as error:
            warnings.warn(f"with seed {seed} {error}; trying the next seed", RetryWarning, stacklevel=2)
    return distance(SEEDS[-1])

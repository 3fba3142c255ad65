"""One process of ``hosted.py``: trains a case on a device, and prints what it has measured as JSON."""

from __future__ import annotations

import argparse
import hashlib
import importlib
import json
import logging
import tempfile
import threading
import time
import warnings
from collections.abc import Callable
from contextlib import suppress
from typing import Any
from unittest import mock

import lightning as L  # noqa: N812
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import lightning_dopt as dopt
from benchmarks.gpu.ranks import MOCK
from lightning_dopt._utils.tensors import synchronize
from lightning_dopt.engine import own_steps
from lightning_dopt.sites.sender import OfferSender
from lightning_dopt.strategies.machine.rounds import SiteRounds

ROUND = 32
RESULT = "result: "
"""Begins the line with the figures."""
_QUIET = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}


def _trainer(device: str, strategy: Any, steps: int, *callbacks: L.Callback) -> L.Trainer:
    options: dict[str, Any] = {"enable_checkpointing": bool(callbacks), "callbacks": list(callbacks), **_QUIET}
    return L.Trainer(accelerator=device, devices=1, strategy=strategy, max_steps=steps, **options)


def _long_rounds(folder: str, offload: bool) -> dopt.SiteStrategy:
    plan = dopt.plans.slow_link(ROUND, fragments=4, overlap=ROUND // 4, bits=1)
    return dopt.SiteStrategy(f"{folder}/run", plan, offload=offload)


class Layers(L.LightningModule):
    """Square layers, and steps that may keep the device busy for longer."""

    def __init__(self, count: int, width: int, work: Callable[[], None] = lambda: None) -> None:
        super().__init__()
        self.net = nn.Sequential(*(nn.Linear(width, width) for _ in range(count)))
        self._width, self._work = width, work
        self.began: list[float] = []

    def training_step(self, _: Any) -> Tensor:
        # Launches run ahead of the device, so it is waited for at the steps that are timed.
        if self.global_step in (0, self.trainer.max_steps // 2, self.trainer.max_steps - 1):
            synchronize(self.device)
        self.began.append(time.monotonic())
        self._work()
        loss: Tensor = (self.net(torch.randn(4, self._width, device=self.device)) - 1).square().mean()
        return loss

    def configure_optimizers(self) -> Any:
        return torch.optim.AdamW(self.parameters(), 1e-4, foreach=False)


# ---------------------------------------------------------------------- under a launcher


def _work_of(device: str, seconds: float) -> Callable[[], None]:
    """Return a function that occupies a device for some time. On a GPU it returns before that."""
    if device == MOCK:
        launch = importlib.import_module("tests.support.pretended_gpu").launch
        return lambda: launch(seconds)
    if device == "cpu":
        return lambda: time.sleep(seconds)
    matrix = torch.zeros(4096, 4096, device=device)

    def multiply(times: int) -> float:
        began = time.perf_counter()
        for _ in range(times):
            matrix @ matrix
        synchronize(matrix.device)
        return (time.perf_counter() - began) / times

    multiply(3)
    count = max(1, round(seconds / multiply(10)))

    def work() -> None:
        for _ in range(count):
            matrix @ matrix

    return work


def paced(device: str, seconds: float, steps: int, strategy: str) -> dict[str, Any]:
    """Train 62 tensors with steps of a given time. Return the steps in a second, the longest round, and a hash."""
    module = Layers(31, 16, _work_of(device, seconds))
    rounds = [0]
    follow = SiteRounds._follow

    def note_round(machine: SiteRounds, state: Any) -> None:
        rounds.append(machine.site.history.round.period)
        follow(machine, state)

    # A plain list would count as each machine's own data, for which the run waits on purpose.
    same_data = DataLoader(TensorDataset(torch.randn(10 * steps, 2)))
    with mock.patch.object(SiteRounds, "_follow", note_round):
        _trainer(device, strategy, steps).fit(module, same_data)
    weights = b"".join(weight.detach().cpu().numpy().tobytes() for weight in module.parameters())
    return {
        "speed": _speed(module.began),
        "later_speed": _speed(module.began[len(module.began) // 2 :]),
        "round": max(rounds),
        "hash": hashlib.sha256(weights).hexdigest(),
    }


def _speed(began: list[float]) -> float:
    return (len(began) - 1) / (began[-1] - began[0])


# ---------------------------------------------------------------------- the arithmetic of rounds


class Idle(L.LightningModule):
    """The tensors of SmolLM2-135M at a ``width`` of 576. Its steps only move the weights, and let the rounds catch up."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.automatic_optimization = False
        self.table = nn.Embedding(49152 * width // 576, width)
        wide, narrow = 8 * width // 3, width // 3
        shapes = [(width, width), (width, narrow), (width, narrow), (width, width), (width, wide), (width, wide)]
        self.layers = nn.ModuleList()
        for _ in range(30):
            self.layers.extend(nn.Linear(*shape, bias=False) for shape in [*shapes, (wide, width)])
            self.layers.extend(nn.RMSNorm(width) for _ in range(2))

    def training_step(self, _: Any) -> None:
        strategy: Any = self.trainer.strategy
        while not all(pending.outcome.done() for pending in strategy._rounds.site.rounds.pending):
            time.sleep(0.01)
        optimizer: Any = self.optimizers()
        optimizer.step()

    def configure_optimizers(self) -> Any:
        class Decay(torch.optim.AdamW):
            count = 0

            def step(self, closure: Any = None) -> None:  # type: ignore[override]
                closure()
                self.count += 1
                for weight in self.param_groups[0]["params"] if self.count % (ROUND // 4) == 1 else ():
                    weight.detach().mul_(0.999)

        return Decay(self.parameters())


def _count_copies(counted: list[int]) -> None:
    """Add the bytes of each copy between the host and a device to ``counted[0]``, in all threads."""

    def counting(name: str) -> Callable[..., Tensor]:
        method = getattr(Tensor, name)

        def call(tensor: Tensor, *args: Any, **options: Any) -> Tensor:
            result: Tensor = method(tensor, *args, **options)
            source = args[0] if name == "copy_" else tensor
            if isinstance(source, Tensor) and source.is_cpu != result.is_cpu:
                counted[0] += min(source.nbytes, result.nbytes)
            return result

        return call

    for name in ("to", "cpu", "copy_"):
        setattr(Tensor, name, counting(name))


def _only_launch_own_steps() -> None:
    """Let the mock leave out their kernels. These would take minutes, and empty the host's caches, which a GPU's do not."""
    take = own_steps.take

    def launch(*arguments: Any, **options: Any) -> None:
        torch.ops.far.only_launch(True)
        try:
            take(*arguments, **options)
        finally:
            torch.ops.far.only_launch(False)

    mock.patch.object(own_steps, "take", launch).start()


def arithmetic(device: str, width: int, offload: bool) -> dict[str, float]:
    """Return the bytes for each weight between host and device in one round, and the seconds that training waits in it."""
    clock: Callable[[], float] = time.perf_counter
    if device == MOCK:
        _only_launch_own_steps()
        clock = lambda: time.process_time() - torch.ops.far.kernel_seconds()  # noqa: E731
    copied = [0]
    _count_copies(copied)
    module = Idle(width)
    first = ROUND + ROUND // 4  # the first sync has nothing to apply
    waited = []
    marks = {}
    sync = SiteRounds._sync
    encode = OfferSender._encode
    timed = threading.Lock()

    def encode_after_sync(*arguments: Any) -> Any:
        """Training does not wait for this, but the time of the process would include its beginning."""
        with timed:
            return encode(*arguments)

    def timed_sync(machine: SiteRounds, on_leader: Any) -> None:
        marks[module.global_step] = copied[0]
        synchronize(module.device)
        with timed:
            began = clock()
            sync(machine, on_leader)
            if first <= module.global_step < first + ROUND:
                waited.append(clock() - began)
        if module.global_step >= first + ROUND:
            raise KeyboardInterrupt  # the last rounds are not measured

    with (
        tempfile.TemporaryDirectory() as folder,
        mock.patch.object(SiteRounds, "_sync", timed_sync),
        mock.patch.object(OfferSender, "_encode", encode_after_sync),
    ):
        trainer = _trainer(device, _long_rounds(folder, offload), 3 * ROUND)
        with suppress(SystemExit):
            trainer.fit(module, [0] * 1000)
    weights = sum(weight.numel() for weight in module.parameters())
    return {"bytes": (marks[first + ROUND] - marks[first]) / weights, "seconds": sum(waited), "weights": weights}


def peak(device: str, width: int, at_site: bool) -> dict[str, float]:
    """Return the most bytes on the device for each weight, in a fit with own outer steps and a checkpoint."""
    module = Layers(32, width)
    with tempfile.TemporaryDirectory() as folder:
        saver = L.pytorch.callbacks.ModelCheckpoint(folder, every_n_train_steps=ROUND + 1)
        strategy: Any = L.pytorch.strategies.SingleDeviceStrategy(torch.device(device, 0))
        if at_site:
            strategy = _long_rounds(folder, offload=True)
        _trainer(device, strategy, 2 * ROUND, saver).fit(module, [0] * 1000)
    most = torch.ops.far.memory()[1] if device == MOCK else torch.cuda.max_memory_allocated()
    return {"bytes": most / sum(weight.numel() for weight in module.parameters())}


def main() -> None:
    """Run one case."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("case", choices=["paced", "arithmetic", "peak"])
    parser.add_argument("device")
    parser.add_argument("options", type=json.loads)
    given = parser.parse_args()
    warnings.simplefilter("ignore")
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    if given.device == MOCK:
        importlib.import_module("tests.support.pretended_gpu").set_capacity(24 * 2**30)
    L.seed_everything(0, verbose=False)
    print(RESULT + json.dumps(globals()[given.case](given.device, **given.options)), flush=True)


if __name__ == "__main__":
    main()

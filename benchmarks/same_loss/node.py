"""One machine of the benchmarks on real ranks. It forks a Trainer for each cell, so that torch is imported once."""

from __future__ import annotations

import json
import multiprocessing
import os
import sys
import time
from pathlib import Path
from typing import Any

import lightning as L  # noqa: N812
import torch
import torch.distributed as dist
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

from benchmarks.strategies.replica.node import BUCKET_MB, LAYERS, STEP_SECONDS, Computes
from lightning_dopt.engine.codec_ladder import CODECS

UNTIMED, TIMED, STEADY = 3, 8, 20
"""Steps. A method that chooses its setting is timed once that has not changed for the last number."""
_MOST_STEPS = 100
_SAMPLES = 16_384
"""Enough for a single epoch, since its end can make the ranks wait for each other."""


class StandIn(L.LightningModule):
    """Has the weights of a model, and computes their gradients by sleeping. It ends the fit when it has timed enough steps."""

    def __init__(self, shapes: list[list[int]], cell: dict[str, Any]) -> None:
        super().__init__()
        self.cell = cell
        self.weights = nn.ParameterList(0.02 * torch.randn(shape) for shape in shapes)
        self.gradients = [torch.randn(shape) for shape in shapes]
        matrices = [k for k, shape in enumerate(shapes) if len(shape) > 1]
        self.layers = matrices[-LAYERS:]
        self.marks: list[tuple[float, Any]] = []

    def training_step(self, batch: Tensor) -> Tensor:
        loss = batch.sum()
        for k, (weight, gradient) in enumerate(zip(self.weights, self.gradients, strict=True)):
            loss = loss + torch.dot(weight.flatten(), gradient.flatten())
            if k in self.layers:
                loss = Computes.apply(loss)
        return loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), fused=True)

    def on_train_start(self) -> None:
        # Lightning registers these hooks only on GPUs.
        wrapper: Any = self.trainer.model
        if self.cell["method"] == "fp16":
            wrapper.register_comm_hook(None, default_hooks.fp16_compress_hook)
        if self.cell["method"] == "powersgd":
            state = powerSGD_hook.PowerSGDState(None, self.cell["rank"], start_powerSGD_iter=2)
            state.iter = 2  # its two dense steps would take minutes, and are not timed
            wrapper.register_comm_hook(state, powerSGD_hook.powerSGD_hook)

    def on_train_batch_start(self, batch: Tensor, index: int) -> None:
        if index % self.cell["accumulated"]:
            return
        self.marks.append((time.perf_counter(), self._choice()))
        steady = UNTIMED + TIMED if self.marks[-1][1] is None else STEADY
        if self.global_step - self.settled_at >= steady:
            self.trainer.should_stop = True

    def _choice(self) -> Any:
        engine = getattr(self.trainer.strategy, "engine", None)
        if engine is not None and engine.codec_fitter is not None:
            return CODECS.index(engine.codec_fitter.codec)
        if engine is not None and engine.fitter is not None:
            return engine.fitter.rung.options
        return None

    @property
    def settled_at(self) -> int:
        """The first step with the present setting."""
        return max((k + 1 for k, (_, each) in enumerate(self.marks) if each != self.marks[-1][1]), default=0)

    def result(self) -> dict[str, Any]:
        """Return the time of a step in units of its computing, and what the method has chosen."""
        seconds = self.marks[-1][0] - self.marks[-1 - TIMED][0]
        step = round(seconds / TIMED / STEP_SECONDS, 3)
        return {"step": step, "choice": self.marks[-1][1], "settled_at": self.settled_at}


class Pausing(StandIn):
    """Stalls in the steps for which ``cell["computing"]`` has more than one pass, and ends after the last of them."""

    def on_train_batch_start(self, batch: Tensor, index: int) -> None:
        if self.global_step == UNTIMED:
            dist.barrier()
            self.began = time.perf_counter()

    def training_step(self, batch: Tensor) -> Tensor:
        if self.global_step >= UNTIMED:
            passes = self.cell["computing"][self.global_step - UNTIMED][self.global_rank]
            time.sleep((passes - 1) * STEP_SECONDS)
        return super().training_step(batch)

    def on_train_end(self) -> None:
        dist.barrier()
        self.seconds = time.perf_counter() - self.began

    def result(self) -> dict[str, Any]:
        """Return the mean time of a step until the last rank has ended, in units of its computing."""
        return {"step": round(self.seconds / len(self.cell["computing"]) / STEP_SECONDS, 3)}


def _strategy(method: str) -> Any:
    if method in ("ddp", "fp16", "powersgd"):
        # Over gloo, the PowerSGD hook starts the sums of several buckets in different orders on the ranks.
        return DDPStrategy(bucket_cap_mb=100 if method == "powersgd" else BUCKET_MB, init_sync=False)
    return "adaptive_ddp" if method == "adaptive" else method


def _fit(shapes: list[list[int]], cell: dict[str, Any], port: int, result: Path) -> None:
    os.environ.update(MASTER_PORT=str(port), LOCAL_RANK="0", LOCAL_WORLD_SIZE="1", GLOO_SOCKET_IFNAME="eth0")
    torch.manual_seed(0)
    has_pauses = "computing" in cell
    module = Pausing(shapes, cell) if has_pauses else StandIn(shapes, cell)
    trainer = L.Trainer(
        accelerator="cpu",
        devices=1,
        num_nodes=int(os.environ["WORLD_SIZE"]),
        strategy=_strategy(cell["method"]),
        accumulate_grad_batches=cell["accumulated"],
        max_steps=UNTIMED + len(cell["computing"]) if has_pauses else _MOST_STEPS,
        barebones=True,
    )
    samples: Any = torch.zeros(_SAMPLES)
    trainer.fit(module, torch.utils.data.DataLoader(samples))
    if trainer.is_global_zero:
        result.write_text(json.dumps(module.result()))


def main() -> None:
    folder = Path(sys.argv[1])
    given = json.loads((folder / "given").read_text())
    for number, cell in enumerate(given["cells"]):
        arguments = (given["shapes"], cell, int(os.environ["MASTER_PORT"]) + number, folder / str(number))
        process = multiprocessing.get_context("fork").Process(target=_fit, args=arguments)
        process.start()
        process.join()
        if process.exitcode:
            raise SystemExit(f"{cell} has failed")


if __name__ == "__main__":
    main()

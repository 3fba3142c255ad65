"""One server of :mod:`benchmarks.strategies.replica.speed`. It forks its ranks for each method, so that torch is imported once."""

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
import torch._dynamo  # the first optimizer of each rank would import it
import torch.distributed as dist
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

import lightning_dopt as dopt

LAYERS, WIDTH = 8, 256
MODEL_BYTES = 4 * LAYERS * WIDTH**2
STEP_SECONDS = 0.5
BUCKET_MB = 0.25
"""The peers' buckets are scaled down with the model, so that they overlap as they would with a large one."""
UNTIMED, TIMED = 3, 4
WITH_ROUNDS = 16
"""Both numbers for methods with rounds, which must be timed over whole ones."""


class Computes(torch.autograd.Function):
    """Takes the time of a layer on a GPU, without the processor."""

    @staticmethod
    def forward(ctx: Any, x: Tensor) -> Tensor:
        time.sleep(STEP_SECONDS / LAYERS / 3)
        return x.clone()

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Tensor:
        time.sleep(2 * STEP_SECONDS / LAYERS / 3)
        return gradient


class Network(L.LightningModule):
    """Notes the time and the bytes of the server's network card at each forward pass."""

    def __init__(self, method: str) -> None:
        super().__init__()
        self.method = method
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS))
        self.marks: list[tuple[float, int]] = []

    def forward(self, x: Tensor) -> Tensor:
        counters = Path("/proc/net/dev").read_text().partition("eth0:")[2].split()
        self.marks.append((time.perf_counter(), int(counters[8])))
        for layer in self.layers:
            x = x + Computes.apply(layer(x)).tanh()
        return x.square().mean()

    def training_step(self, batch: Tensor) -> Any:
        return self(batch)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), fused=True)

    def on_train_start(self) -> None:
        # Lightning registers these hooks only on GPUs.
        wrapper: Any = self.trainer.model
        if self.method == "fp16_hook":
            wrapper.register_comm_hook(None, default_hooks.fp16_compress_hook)
        if self.method == "powersgd_hook":
            state = powerSGD_hook.PowerSGDState(None, matrix_approximation_rank=4, start_powerSGD_iter=2)
            wrapper.register_comm_hook(state, powerSGD_hook.powerSGD_hook)


def _strategy(method: str) -> Any:
    if method in ("ddp", "fp16_hook"):
        return DDPStrategy(bucket_cap_mb=BUCKET_MB)
    if method == "powersgd_hook":
        # Over gloo, this hook starts the sums of several buckets in different orders on the ranks.
        return DDPStrategy(bucket_cap_mb=100)
    if method == "two_levels":
        return dopt.ReplicaStrategy(dopt.Sync(what=dopt.Gradients(bucket_mb=BUCKET_MB)))
    if method == "two_levels_fp16":
        return dopt.ReplicaStrategy(dopt.Sync(what=dopt.Gradients(bucket_mb=BUCKET_MB), codec=dopt.FP16()))
    if method == "int4":
        return dopt.CompressedDDPStrategy(method)
    if method == "powersgd":
        return dopt.ReplicaStrategy(plan=method)
    return method


def _with_decent_dp(network: Network, steps: int) -> None:
    from decent_dp.ddp import DecentralizedDataParallel

    def optimizer(named: list[tuple[str, Tensor]]) -> torch.optim.Optimizer:
        return torch.optim.AdamW([weight for _, weight in named], fused=True)

    dist.init_process_group("gloo")
    # Its topology for servers needs several devices in each.
    topology = "alternating-exp-ring" if os.environ["LOCAL_WORLD_SIZE"] != "1" else "complete"
    model = DecentralizedDataParallel(network, optimizer, topology=topology, bucket_size_in_mb=BUCKET_MB)
    for batch in torch.randn(steps, 2, WIDTH):
        model(batch).backward()
    dist.barrier()


def _rank(method: str, place: dict[str, int], servers: int, results: Path) -> None:
    os.environ.update({name: str(value) for name, value in place.items()}, GLOO_SOCKET_IFNAME="eth0")
    torch.manual_seed(0)
    network = Network(method)
    untimed, timed = (WITH_ROUNDS, WITH_ROUNDS) if method in ("slow_link", "pooled") else (UNTIMED, TIMED)
    steps = untimed + timed + 1
    if method == "decent_dp":
        _with_decent_dp(network, steps)
    else:
        size: dict[str, Any] = {"num_nodes": servers, "devices": place["LOCAL_WORLD_SIZE"], "max_steps": steps}
        trainer = L.Trainer(accelerator="cpu", strategy=_strategy(method), barebones=True, **size)
        samples: Any = torch.randn(1024, WIDTH)
        trainer.fit(network, torch.utils.data.DataLoader(samples, 2))
    if place["RANK"] == 0:
        (began, before), (ended, after) = network.marks[untimed], network.marks[-1]
        found = {"models": (after - before) / timed / MODEL_BYTES, "step": (ended - began) / timed / STEP_SECONDS}
        (results / method).write_text(json.dumps(found))


def main() -> None:
    results, count, *methods = sys.argv[1:]
    devices = int(count)
    server, servers, port = (int(os.environ[name]) for name in ("RANK", "WORLD_SIZE", "MASTER_PORT"))
    for number, method in enumerate(methods):
        common = {"WORLD_SIZE": servers * devices, "LOCAL_WORLD_SIZE": devices, "MASTER_PORT": port + number}
        ranks = []
        for device in range(devices):
            place = common | {"RANK": server * devices + device, "LOCAL_RANK": device}
            arguments = (method, place, servers, Path(results))
            ranks.append(multiprocessing.get_context("fork").Process(target=_rank, args=arguments))
            ranks[-1].start()
        for rank in ranks:
            rank.join()


if __name__ == "__main__":
    main()

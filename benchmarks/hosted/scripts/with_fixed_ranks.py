"""The script of ``benchmarks.hosted.relay``: it trains with some strategies, and each rank writes its times and weights."""

from __future__ import annotations

import hashlib
import json
import os
import statistics
import time
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch
from lightning.pytorch import LightningModule, Trainer
from torch import Tensor, nn
from torch.utils.data import DataLoader

import lightning_dopt as dopt

STEPS, WIDTH = 10, 128
STRATEGIES = {
    "gossip": dopt.GossipStrategy,
    "PowerSGD": lambda: dopt.ReplicaStrategy(dopt.plans.powersgd(2)),
    "pipeline": dopt.PipelineStrategy,
}


class Timed(LightningModule):
    """Computes almost nothing, so that a step is its communication."""

    def __init__(self) -> None:
        super().__init__()
        self.model = nn.Sequential(*(nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.GELU()) for _ in range(3)))
        self.times: list[float] = []

    def training_step(self, batch: list[Tensor]) -> Tensor:
        return (self.model(batch[0]) - batch[1]).square().mean()

    def on_train_batch_end(self, *_: Any) -> None:
        self.times.append(time.monotonic())

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), 0.1)


def main() -> None:
    nodes = int(os.environ.get("WORLD_SIZE", "1"))
    results = {}
    for name, strategy in STRATEGIES.items():
        torch.manual_seed(0)
        module = Timed()
        data = DataLoader([(row, row.flip(0)) for row in torch.randn(2400, WIDTH)], 24)
        trainer = Trainer(
            accelerator="cpu", devices=1, num_nodes=nodes, strategy=strategy(), max_steps=STEPS, barebones=True
        )
        trainer.fit(module, data)
        weights = b"".join(each.detach().numpy().tobytes() for each in module.parameters())
        seconds = statistics.median(after - before for before, after in pairwise(module.times))
        results[name] = {"seconds": seconds, "weights": hashlib.sha256(weights).hexdigest()}
    Path(f"rank{trainer.global_rank}.json").write_text(json.dumps(results))
    # Otherwise a thread of gloo may free its last tensors while Python exits, which aborts the process.
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()

"""The peak memory of a site's host, in float32 copies of the trained weights. Linux only."""

from __future__ import annotations

import multiprocessing
import tempfile
import time
from pathlib import Path
from typing import Any

import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import Tensor, nn
from torch.utils.data import DataLoader

import lightning_dopt as dopt

TENSORS, SHAPE = 50, (250, 8000)
CASES = {
    "`slow_link()`": (dopt.plans.slow_link, 20, False),
    "`slow_link()`, with validation and checkpoints": (dopt.plans.slow_link, 28, True),
    "`diloco(4)`": (lambda: dopt.plans.diloco(4, outer_momentum=0.5), 8, False),
}
"""Plan, steps, and whether it validates and saves."""


class Weights(LightningModule):
    """Keeps one gradient for each weight, and needs next to no other memory."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.weights = nn.ParameterList(torch.randn(SHAPE) for _ in range(TENSORS))

    def on_train_start(self) -> None:
        for weight in self.weights:
            weight.grad = torch.randn(SHAPE)

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        """Wait for the result of a pending round, which arrives during the steps of a real model and takes memory."""
        strategy: Any = self.trainer.strategy
        while any(not pending.outcome.done() for pending in strategy._rounds.site.rounds.pending):
            time.sleep(0.05)
        return torch.zeros((), requires_grad=True)

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        pass

    def on_train_batch_end(self, *_: Any) -> None:
        assert self.weights[0].grad is not None

    def optimizer_zero_grad(self, *_: Any) -> None:
        pass

    def on_validation_model_zero_grad(self) -> None:
        pass

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), 0.01)


def _bytes(kind: str) -> int:
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(1024 * int(line.split()[1]) for line in lines if line.startswith(kind))


def _site(case: str, folder: str, name: str, peaks: Any) -> None:
    plan, steps, saves = CASES[case]
    module, data = Weights(), DataLoader(torch.zeros(steps))
    after_validation = ModelCheckpoint(f"{folder}/{name}", save_on_train_epoch_end=False)
    trainer = Trainer(
        accelerator="cpu",
        devices=1,
        strategy=dopt.SiteStrategy(f"{folder}/run", plan(), name=name, min_sites=2, pace=False, grace=600.0),
        max_steps=steps,
        val_check_interval=min(9, steps),  # while rounds are pending, and at step 27 between two
        num_sanity_val_steps=0,
        callbacks=[after_validation, ModelCheckpoint(f"{folder}/{name}", every_n_train_steps=17)] if saves else [],
        enable_checkpointing=saves,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    before = _bytes("VmRSS") + sum(weight.nbytes for weight in module.weights)  # with the gradients
    trainer.fit(module, data, DataLoader(torch.zeros(1)) if saves else None)
    peaks.put((_bytes("VmHWM") - before) / sum(weight.nbytes for weight in module.weights))


def memory() -> dict[str, Any]:
    fork, rows = multiprocessing.get_context("fork"), []
    for case in CASES:
        peaks = fork.SimpleQueue()
        with tempfile.TemporaryDirectory() as folder:
            sites = [fork.Process(target=_site, args=(case, folder, name, peaks)) for name in "ab"]
            for site in sites:
                site.start()
            for site in sites:
                site.join()
                assert site.exitcode == 0
        rows.append([case, f"{max(peaks.get() for _ in sites):.1f}"])
    return {"columns": ["plan", "peak, in copies"], "rows": rows, "spread": "the larger of two sites, one run"}

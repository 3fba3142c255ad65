"""Bytes on an accelerator with and without ``offload``, counted in a Trainer on two ranks. Works on the tests' pretended GPU."""

from __future__ import annotations

from typing import Any

import lightning as L  # noqa: N812

from benchmarks.engine.scale.allocations import Allocations
from benchmarks.engine.scale.cost import ROUND, strategy
from benchmarks.engine.scale.forks import Result
from benchmarks.engine.scale.models import Model, tokens
from benchmarks.gpu.ranks import Place

METHODS = ("none", "ddp", "mean", "int8", "powersgd", "diloco", "diloco_int8", "streaming", "sparseloco")


class Peak(L.Callback):
    """Notes the peak from the third step to the end of the second round."""

    def __init__(self, counted: Allocations) -> None:
        self.counted, self.found = counted, dict[str, int]()

    def on_train_batch_end(self, trainer: L.Trainer, module: L.LightningModule, *_: Any) -> None:
        if trainer.global_step == 2:  # DDP has rebuilt its buckets
            self.counted.reset_peak()
        self.found = {"device": self.counted.peak[module.device.type], "host": self.counted.now["cpu"]}


def measure(place: Place, method: str, size: str, offload: bool, fused: bool) -> Result:
    """Return this rank's peak on the device and what it keeps on the host, in copies of the weights."""
    L.seed_everything(0, verbose=False)
    with Allocations() as counted:
        model, peak = Model(size, fused=fused), Peak(counted)
        place.trainer(strategy(method, offload), max_steps=2 * ROUND, callbacks=[peak], limit_val_batches=0).fit(
            model, tokens(8 * ROUND)
        )
    return {name: nbytes / model.nbytes for name, nbytes in peak.found.items()}

"""``strategy="slow_link"`` on a mock GPU that DDP would just fill: its peak there, and the bytes of a checkpoint and of the end."""

from __future__ import annotations

from typing import Any

import lightning as L  # noqa: N812
import torch

import lightning_dopt as dopt
from benchmarks.engine.scale.allocations import Allocations
from benchmarks.engine.scale.forks import Result
from benchmarks.engine.scale.models import Model, tokens
from benchmarks.gpu.ranks import Place
from lightning_dopt._utils.patch import patched
from lightning_dopt.engine import placement

STEPS = 9
"""Each of the four fragments is sent once; then there are a validation, a checkpoint and one more step."""
DDP_COPIES = 5


class Saves(L.Callback):
    """Counts the bytes of one validation with a checkpoint."""

    def __init__(self, place: Place) -> None:
        self.path = place.folder / "a.ckpt"
        self.sent = 0

    def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
        self.before = trainer.strategy.ledger.total

    def on_validation_end(self, trainer: Any, *_: Any) -> None:
        trainer.save_checkpoint(self.path)
        self.sent = trainer.strategy.ledger.total - self.before


def measure(place: Place, method: str, size: str, dtype: str) -> Result:
    """Return the peak of the whole fit and what is sent, in bytes per parameter."""
    L.seed_everything(0, verbose=False)
    with Allocations() as counted:
        model = Model(size, fused=False).to(getattr(torch, dtype))
        count = sum(p.numel() for p in model.parameters())
        counted.reset_peak()
        if method == "ddp":
            place.trainer("ddp", max_steps=3, limit_val_batches=0).fit(model, tokens(8))
            return {"device": counted.peak["cpu"] / count}

        def memory(device: torch.device) -> placement.DeviceMemory:
            return placement.DeviceMemory(DDP_COPIES * model.nbytes, counted.peak[device.type])

        # On the virtual clock, a fragment in four bits fills the two steps of its turn. So the rounds stay short.
        link = dopt.Link(mbit=count / 1e6)
        strategy, saves = dopt.SlowLinkStrategy(link=link, link_step_seconds=0.75), Saves(place)
        with patched(placement, device_memory=memory):
            trainer = place.trainer(strategy, max_steps=STEPS, val_check_interval=STEPS - 1, callbacks=[saves])
            trainer.fit(model, tokens(4 * STEPS), tokens(2))
    assert strategy.engine is not None
    return {
        "device": counted.peak[place.accelerator] / count,
        "round": sum(runner.message_bytes for runner in strategy.engine.runners) / count,
        "checkpoint_bytes": saves.sent,
        "end": (strategy.ledger.total - saves.before) / count,
    }

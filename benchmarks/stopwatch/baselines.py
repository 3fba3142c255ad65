"""The hooks with which torch's DDP sends less."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from lightning.pytorch import Callback, LightningModule, Trainer
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

ONE_BUCKET = 10_000
"""In MiB. With several buckets, the chained collectives of PowerSGD can hang over gloo."""


@dataclass
class PowerSGD(Callback):
    """Registers torch's hook, which Lightning does only on CUDA.

    Attributes:
        rank: Of its factors.
        at_once: Whether it skips its two uncompressed steps. That is for times only: DDP reorders its bucket after the first
            step, which misplaces that step's error.
    """

    rank: int
    at_once: bool = False

    def on_train_start(self, trainer: Trainer, module: LightningModule) -> None:
        state = powerSGD_hook.PowerSGDState(
            None, self.rank, start_powerSGD_iter=2, batch_tensors_with_same_shape=module.device.type == "cuda"
        )
        if self.at_once:
            state.iter = state.start_powerSGD_iter
        wrapper: Any = trainer.strategy.model
        wrapper.register_comm_hook(state, powerSGD_hook.powerSGD_hook)


class Halves(Callback):
    """Lets DDP send its gradients in 16 bits."""

    def on_train_start(self, trainer: Trainer, module: LightningModule) -> None:
        # Torch allows the hook of bfloat16 only with NCCL.
        hook = default_hooks.bf16_compress_hook if module.device.type == "cuda" else default_hooks.fp16_compress_hook
        wrapper: Any = trainer.strategy.model
        wrapper.register_comm_hook(None, hook)

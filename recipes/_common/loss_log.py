"""Log the training loss without waiting for the device."""

from __future__ import annotations

from torch import Tensor

from lightning_dopt.callbacks import Progress
from lightning_dopt.lightning import LightningModule


def log_loss(module: LightningModule, loss: Tensor, batch_size: int | None = None) -> None:
    """Log ``train/loss``. Lightning would read a value for its own bars in each step, while :class:`Progress` finds it later."""
    bar = module.trainer.progress_bar_callback if module._trainer is not None else None
    needs_flag = bar is not None and not isinstance(bar, Progress)
    module.log("train/loss", loss.detach(), prog_bar=needs_flag, batch_size=batch_size)

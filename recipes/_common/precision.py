"""``--model.bf16``: mixed precision that follows the GPU of each machine."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch

from lightning_dopt.lightning import rank_zero_info
from lightning_dopt.strategies import PipelineStrategy, ZerothOrderStrategy

_KEY = "lightning_dopt.bf16"


class Bfloat16:
    """Decides whether the forward passes of a fit run in bfloat16. Weights and optimizer states keep their type.

    Args:
        wanted: ``None`` means on GPUs that support it, unless the Trainer has a precision other than its default.
    """

    def __init__(self, wanted: bool | None) -> None:
        self.wanted = wanted
        self._device_type: str | None = None

    def choose(self, trainer: Any) -> None:
        """Decide at the start of a fit."""
        self._device_type = self._device_type_under(trainer)
        if self._device_type is not None:
            rank_zero_info("Using bfloat16 mixed precision; --model.bf16 false turns it off")

    def _device_type_under(self, trainer: Any) -> str | None:
        device = trainer.strategy.root_device
        is_used = self.wanted
        if is_used is None:
            is_used = supports_bfloat16(device) and not _needs_float32(trainer)
        return device.type if is_used and trainer.precision == "32-true" else None

    @property
    def is_used(self) -> bool:
        """Whether this fit computes in bfloat16."""
        return self._device_type is not None

    def autocast(self) -> AbstractContextManager[Any]:
        """Return the context for a forward pass."""
        return _autocast(self._device_type)

    def autocast_under(self, trainer: Any) -> AbstractContextManager[Any]:
        """Return the same before the fit has begun."""
        return _autocast(self._device_type_under(trainer))

    def save(self, checkpoint: dict[str, Any]) -> None:
        """Note the option in a checkpoint."""
        checkpoint[_KEY] = self.wanted

    def load(self, checkpoint: dict[str, Any]) -> None:
        """Let a run continue as it began, unless the user has chosen."""
        if self.wanted is None:
            self.wanted = checkpoint.get(_KEY, False)


def _autocast(device_type: str | None) -> AbstractContextManager[Any]:
    return nullcontext() if device_type is None else torch.autocast(device_type, torch.bfloat16)


def supports_bfloat16(device: torch.device) -> bool:
    """Check for a GPU that computes in bfloat16 natively. Older ones emulate it, which is slower than float32."""
    return device.type == "cuda" and torch.cuda.get_device_capability(device)[0] >= 8


def _needs_float32(trainer: Any) -> bool:
    """Check for methods that compare the results of forward passes, or that clip the gradient of each example."""
    is_private = getattr(trainer.datamodule, "private", False)
    return is_private or isinstance(trainer.strategy, ZerothOrderStrategy | PipelineStrategy)

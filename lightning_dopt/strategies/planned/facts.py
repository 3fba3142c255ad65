"""Read what the planner needs to know from a module, its Trainer and its device."""

from __future__ import annotations

import math
import os
from typing import Any

import torch
from torch import nn
from torch.nn.parameter import is_lazy

from lightning_dopt.checkpoints import _private_loops as loops
from lightning_dopt.lightning import ModelCheckpoint

SPREAD = 0.03
"""Relative spread of a normalization layer's scales from which on it counts as trained. They begin equal, or within 2 %."""


def shapes(module: nn.Module) -> dict[str, tuple[int, ...]]:
    """Return the shapes of the trainable parameters by name."""
    return {name: tuple(p.shape) for name, p in module.named_parameters() if p.requires_grad and not is_lazy(p)}


def is_pretrained(module: nn.Module) -> bool:
    """Guess whether the weights were trained before: in most normalization layers, the scales differ from each other."""
    scales = [
        p.detach().float()
        for name, p in module.named_parameters()
        if name.endswith("weight") and p.dim() == 1 and len(p) > 1
    ]
    if not scales:
        return False
    trained = torch.stack([(each.std() > SPREAD * each.abs().mean()).to(scales[0].device) for each in scales])
    return 2 * int(trained.sum()) > len(scales)


def validate_every(trainer: Any, step_seconds: float) -> int:
    """Return the optimizer steps between two validations; 0 without any."""
    if not trainer.enable_validation:
        return 0
    seconds = loops.validation_seconds(trainer)
    if seconds is not None:
        return math.ceil(seconds / step_seconds)
    batches = trainer.val_check_batch * (trainer.check_val_every_n_epoch or 1)
    return math.ceil(batches / trainer.accumulate_grad_batches) if math.isfinite(batches) else 0


def save_every(trainer: Any, step_seconds: float) -> int:
    """Return the optimizer steps between two checkpoints of the callback that saves most often; 0 without any."""
    epoch = trainer.num_training_batches / trainer.accumulate_grad_batches
    periods = []
    for saver in trainer.checkpoint_callbacks:
        if isinstance(saver, ModelCheckpoint) and (saver.save_top_k or saver.save_last):
            steps, seconds = loops.save_intervals(saver)
            epochs = (saver.every_n_epochs or 0) * (trainer.check_val_every_n_epoch or 1)
            periods += [steps, seconds / step_seconds, epochs * math.ceil(epoch) if math.isfinite(epoch) else 0]
    return math.ceil(min(filter(None, periods), default=0))


def memory(device: torch.device, ranks_per_node: int) -> float | None:
    """Return the bytes of memory that a rank has on its device; ``None`` if that is unknown."""
    if device.type == "cuda":
        return float(torch.cuda.get_device_properties(device).total_memory)
    if device.type == "cpu" and hasattr(os, "sysconf"):
        return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / ranks_per_node
    return None


def trained_bytes(module: nn.Module) -> int:
    """Return the bytes of the trainable parameters in float32."""
    return 4 * sum(math.prod(shape) for shape in shapes(module).values())


def constant_bytes(module: nn.Module) -> int:
    """Return the bytes of frozen parameters and buffers."""
    frozen = [p for p in module.parameters() if not p.requires_grad]
    return sum(tensor.nbytes for tensor in (*frozen, *module.buffers()) if not is_lazy(tensor))


def other_memory(module: nn.Module, device: torch.device) -> int:
    """Return the bytes of frozen parameters and buffers; on CUDA with activations. Call it after the first backward pass."""
    peak = torch.cuda.max_memory_allocated(device) if device.type == "cuda" else 0
    return max(constant_bytes(module), peak - 3 * trained_bytes(module))  # weights, gradients, and their buckets

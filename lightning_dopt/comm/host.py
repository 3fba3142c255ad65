"""Copies between an accelerator and the host, where gloo sends and receives."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor


def on_host(tensor: Tensor) -> bool:
    """Return whether a tensor is in host memory, so that gloo can send it without a copy."""
    return tensor.device.type == "cpu"


def host_buffer(tensor: Tensor) -> Tensor:
    """Return an empty host tensor of the same shape and type, pinned if ``tensor`` is on a CUDA device."""
    return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu", pin_memory=tensor.is_cuda)


def upload(numbers: Sequence[float], dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return a few numbers as a tensor on a device. ``torch.tensor(..., device=)`` would wait for all its queued work."""
    return torch.tensor(numbers, dtype=dtype, device="cpu").to(device, non_blocking=True)


def to_host(tensor: Tensor) -> Tensor:
    """Copy a tensor to host memory and wait for the accelerator."""
    return host_buffer(tensor).copy_(tensor)

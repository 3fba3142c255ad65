"""Large tensors pass between the host and an accelerator in parts, through one pinned buffer that all threads share.

Each copy waits only for the stream of its thread. Between other places these functions are plain operations of torch.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from functools import cache

import torch
from torch import Tensor

BYTES = 1 << 24
"""The size of the buffer. Torch never returns pinned memory, so it is allocated once."""
_lock = threading.Lock()


def to(values: Tensor, device: torch.device, minus: Tensor | None = None) -> Tensor:
    """Return ``values - minus`` on a device. Without ``minus``, values that are there already are not copied."""
    if not (values.is_cpu and _is_accelerator(device)):
        return (values if minus is None else values - minus).to(device)
    result = torch.empty(values.shape, dtype=values.dtype, device=device)
    source = values.reshape(-1)
    with _lock:
        for part, buffer in _parts(result):
            if minus is None:
                buffer.copy_(source[part])
            else:
                # Torch would convert another type into a temporary tensor.
                torch.sub(source[part], buffer.copy_(minus.reshape(-1)[part]), out=buffer)
            result.view(-1)[part].copy_(buffer)
    return result


def copy(target: Tensor, values: Tensor) -> Tensor:
    """Overwrite a contiguous tensor with values from any device, and return it."""
    if not (target.is_cpu and _is_accelerator(values.device)):
        return target.copy_(values)
    with _lock:
        for part, arrived in _downloaded(values):
            target.view(-1)[part].copy_(arrived)
    return target


def add(target: Tensor, values: Tensor) -> None:
    """Add values from any device to a contiguous tensor."""
    if not (target.is_cpu and _is_accelerator(values.device)):
        target.add_(values.to(target.device))
        return
    with _lock:
        for part, arrived in _downloaded(values):
            target.view(-1)[part].add_(arrived)


def _is_accelerator(device: torch.device) -> bool:
    return device.type not in ("cpu", "meta")


def _downloaded(values: Tensor) -> Iterator[tuple[slice, Tensor]]:
    source = values.reshape(-1)
    for part, buffer in _parts(values):
        yield part, buffer.copy_(source[part])


def _parts(on_device: Tensor) -> Iterator[tuple[slice, Tensor]]:
    """Yield stretches of a tensor's elements, each with as much of the buffer."""
    buffer = _buffer(on_device.device.type).view(on_device.dtype)
    for start in range(0, on_device.numel(), len(buffer)):
        yield slice(start, start + len(buffer)), buffer[: on_device.numel() - start]


@cache
def _buffer(device_type: str) -> Tensor:
    # A buffer that a validation has created could not be written during training.
    with torch.inference_mode(False):
        # MPS shares its memory with the host, and some versions of torch put "pinned" tensors on the device.
        return torch.empty(BYTES, dtype=torch.uint8, device="cpu", pin_memory=device_type != "mps")

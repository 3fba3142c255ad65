"""The devices that ``torch.distributed`` can send from."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_dopt.comm.groups import device_backend, device_of, fastest_backend
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import _private

_WITHOUT_BACKEND = ("mps", "xla", "meta")


def refuse_devices(owner: str, devices: Sequence[torch.device] | None, can_be_single: bool = True) -> None:
    """Refuse devices for which ``torch.distributed`` has no backend. Some strategies need none for one device of MPS.

    Raises:
        ValueError: one of ``devices`` is such a device.
    """
    for device in devices or ():
        is_single_mps = device.type == "mps" and len(devices or ()) == 1
        if device.type in _WITHOUT_BACKEND and not (is_single_mps and can_be_single):
            other = "strategy='slow_link' or " if is_single_mps else ""
            raise RefusalError(
                f"{owner}: needs accelerator='cpu' or 'gpu' (CUDA), not {device.type!r}; torch.distributed cannot send from "
                f"{device.type.upper()}, so use {other}Trainer(accelerator='cpu')"
            )


def take_gloo_without_nccl(strategy: Any) -> None:
    """Let a strategy of Lightning connect GPUs by gloo where torch has no NCCL, as on Windows, unless the user names a backend."""
    gpus = [device for device in strategy.parallel_devices or () if device.type == "cuda"]
    if gpus and strategy.process_group_backend is None and fastest_backend(gpus[0]) == "gloo":
        _private.set_backend(strategy, "gloo")


def must_move_to_device(tensor: Any, device: torch.device, group: Any) -> bool:
    """Return whether a tensor is on the host, and the group only takes tensors on ``device``, as NCCL does."""
    is_on_host = isinstance(tensor, Tensor) and tensor.is_cpu
    if not is_on_host or device.type == "cpu":
        return False
    return dist.is_initialized() and device_of(group).type != "cpu"


def unbind_gloo_from_device() -> None:
    """Unbind the default group from its device if it uses gloo; :func:`~lightning_dopt.comm.groups.unsplit` says why."""
    if device_backend() is None:
        default: Any = dist.group.WORLD
        default.bound_device_id = None

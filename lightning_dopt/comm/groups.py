"""Process groups on any device: where they take tensors, how to create them, and how long to wait for them."""

from __future__ import annotations

import inspect
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any
from weakref import WeakSet

import torch
import torch.distributed as dist

from lightning_dopt.comm import single
from lightning_dopt_command.system import limits

_MARGIN = 30.0
"""Seconds before the timeout at which a rank gives up on a device: at the timeout NCCL ends the process."""
_UNUSED_TAG = 2**30
_OTHER_FILES, _FILES_PER_RANK = 1024, 8
_TAKES_DEVICE = "device_id" in inspect.signature(dist.new_group).parameters
_ours: WeakSet[dist.ProcessGroup] = WeakSet()


def device_of(group: dist.ProcessGroup | None = None) -> torch.device:
    """Return the device on which a group takes messages: the host if it can, otherwise this process's current device."""
    kinds = [entry.partition(":")[0] for entry in dist.get_backend_config(group).split(",")]
    if "cpu" in kinds:
        return torch.device("cpu")
    return torch.device(kinds[0])


def device_backend(group: dist.ProcessGroup | None = None) -> str | None:
    """Return a group's backend for accelerators, such as ``"cuda:nccl"``; ``None`` if it has only gloo."""
    entries = dist.get_backend_config(group).split(",")
    return next((entry for entry in entries if not entry.startswith("cpu:") and not entry.endswith(":gloo")), None)


def fastest_backend(device: torch.device) -> str:
    """Return the backend for devices with fast links between them: NCCL for CUDA, or gloo where torch has no other."""
    backend = dist.Backend.default_device_backend_map.get(device.type, "gloo")
    if device.type == "cuda" and not dist.is_nccl_available():  # Windows
        return "gloo"
    return backend


@contextmanager
def unsplit(backend: str | None = None) -> Iterator[None]:
    """Within the block, create groups with ``backend``; ``None`` means that of the default group.

    Lightning binds the default group to its GPU. Then torch lets each rank outside a new group split the default group's
    communicator, whatever the backends are. Members of a gloo group do not split, so NCCL would wait for them for ever, and gloo
    cannot split at all. So the default group is unbound meanwhile, unless both groups use NCCL.
    """
    default: Any = dist.group.WORLD
    bound = default.bound_device_id
    if bound is None or (backend != "gloo" and device_backend() is not None):
        yield
        return
    default.bound_device_id = None
    try:
        yield
    finally:
        default.bound_device_id = bound


def binding(backend: str | None) -> dict[str, Any]:
    """Return the option that binds a new group with NCCL to this rank's GPU; ``None`` means the default group's backend.

    Without it, torch 2.15 and later take the GPU with the number ``LOCAL_RANK``, whatever ``set_device`` has chosen.
    """
    if not _TAKES_DEVICE:
        return {}
    default: Any = dist.group.WORLD
    config = dist.BackendConfig(dist.Backend(backend or dist.get_backend_config()))
    for kind, name in config.get_device_backend_map().items():
        if "nccl" in name and getattr(torch, kind).is_available():
            current = torch.device(kind, getattr(torch, kind).current_device())
            return {"device_id": getattr(default, "bound_device_id", None) or current}
    return {"device_id": None}


def allow_sockets(size: int) -> None:
    """Raise the limit of open files for so many ranks. Each group of gloo has a socket for each rank, and so has the store."""
    limits.allow_open_files(_OTHER_FILES + _FILES_PER_RANK * size)


def new_group(ranks: list[int] | None, timeout: timedelta, backend: str | None) -> Any:
    """Create a process group, as ``torch.distributed.new_group`` does. Collective over all processes."""
    if single.is_active():
        backend = None
    allow_sockets(dist.get_world_size())
    with unsplit(backend):
        group = dist.new_group(ranks, timeout=timeout, backend=backend, **binding(backend))
    if isinstance(group, dist.ProcessGroup):  # a rank outside the group gets a placeholder
        _ours.add(group)
    return group


def is_ours(group: Any) -> bool:
    """Return whether this package has created a process group."""
    return group in _ours


def connect(group: dist.ProcessGroup) -> None:
    """Wait for all ranks of a group, and let NCCL connect them, each on its current GPU.

    NCCL connects in a group's first operation, which needs all ranks. In ``barrier`` it would guess the GPU from the rank.
    """
    backend = device_backend(group)
    kind = "cpu" if backend is None else backend.partition(":")[0]
    if kind == "cpu" or not getattr(torch, kind).is_available():
        dist.barrier(group)
        return
    token = torch.zeros(1, dtype=torch.int32, device=kind)
    dist.all_reduce(token, group=group)
    token.item()  # with NCCL the all-reduce returns before it has run


def disconnect(group: Any) -> None:
    """Close the gloo connections of a group, so that its operations fail, also those that other threads wait for.

    Gloo has no call for that, but does it when a wait times out.
    """
    for other in range(group.size()):
        if other != group.rank():
            with suppress(RuntimeError):  # also raised by a group that has no backend for the CPU
                group.recv([torch.zeros(1, device="cpu")], other, _UNUSED_TAG).wait(timedelta(milliseconds=1))


def patience(timeout: timedelta) -> float:
    """Return the seconds that a rank waits for a device, so that it can name the missing rank before ``timeout``."""
    seconds = timeout.total_seconds()
    return seconds - min(_MARGIN, seconds / 2)


def complete(work: Any, timeout: timedelta) -> None:
    """Block until an operation on a device is complete. With NCCL, ``work.wait()`` only makes the device wait.

    Raises:
        DistBackendError: the operation is not complete within the :func:`patience` of ``timeout``.
    """
    start = time.monotonic()
    limit = patience(timeout)
    while not work.is_completed():
        waited = time.monotonic() - start
        if waited > limit:
            raise dist.DistBackendError(f"the device has not completed the operation within {limit:g} s")
        time.sleep(min(waited / 100, 0.01))  # polling adds at most 1 % to the wait
    work.wait()

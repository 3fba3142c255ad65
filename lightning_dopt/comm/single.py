"""The process group of a process that is alone. It needs no port and no library, and takes tensors on any device.

Scripts for DDP may call ``torch.distributed`` without asking, so a machine with one device still has a group.
"""

from __future__ import annotations

import atexit
import os
import shutil
import tempfile
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

BACKEND = "dopt_single"
Tensors = Tensor | Sequence["Tensors"]


def is_active() -> bool:
    """Return whether the default group is this module's."""
    return dist.is_initialized() and dist.get_backend() == BACKEND


def connect(timeout: timedelta) -> None:
    """Create the default group, unless there is one."""
    if dist.is_initialized():
        return
    if BACKEND not in dist.Backend.backend_list:
        dist.Backend.register_backend(BACKEND, lambda *_: _SingleGroup(0, 1), devices=["cpu"])
    dist.init_process_group(BACKEND, store=_store(), rank=0, world_size=1, timeout=timeout)


def _store() -> Any:
    if hasattr(dist, "HashStore"):
        return dist.HashStore()
    # Windows has no store in memory.
    folder = tempfile.mkdtemp(prefix="dopt-")
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    return dist.FileStore(os.path.join(folder, "store"), 1)  # type: ignore[attr-defined]


def _flat(tensors: Tensors) -> list[Tensor]:
    return [tensors] if isinstance(tensors, Tensor) else [tensor for part in tensors for tensor in _flat(part)]


def _done(result: Tensors) -> Any:
    future: Any = torch.futures.Future()
    future.set_result(_flat(result))
    return torch._C._distributed_c10d._create_work_from_future(future)


_Group: Any = dist.ProcessGroup
"""The signatures of its methods differ between versions of torch."""


class _SingleGroup(_Group):
    """Each collective of one rank keeps its tensors, or copies its inputs to its outputs. The names are torch's."""

    _name = ""

    def _keep(self, tensors: Tensors = (), *_: Any, **__: Any) -> Any:
        return _done(tensors)

    def _copy(self, outputs: Tensors, inputs: Tensors, *_: Any, **__: Any) -> Any:
        with torch.no_grad():
            for output, source in zip(_flat(outputs), _flat(inputs), strict=True):
                output.copy_(source.reshape(output.shape))
        return _done(outputs)

    def barrier(self, *_: Any, **__: Any) -> Any:
        return _done(())

    def getBackendName(self) -> str:  # noqa: N802
        return BACKEND

    def _set_group_name(self, name: str) -> None:
        self._name = name

    @property
    def group_name(self) -> Any:
        return self._name

    allreduce = allreduce_coalesced = broadcast = reduce = _keep
    allgather = allgather_coalesced = alltoall = gather = scatter = reduce_scatter = _copy
    # Torch has renamed these between 2.4 and 2.14.
    _allgather_base = all_gather_single = gather_single = _copy
    _reduce_scatter_base = reduce_scatter_single = _copy
    alltoall_base = all_to_all_single = _copy
    allgather_into_tensor_coalesced = all_gather_single_coalesced = _copy
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced = _copy

"""Support for accelerators in all strategies: tensors of the host in collectives, and groups over gloo."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_dopt.comm.groups import device_backend, device_of
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import ParallelStrategy

_WITHOUT_BACKEND = ("mps", "xla", "meta")


def refuse_devices(owner: str, devices: Sequence[torch.device] | None) -> None:
    """Refuse devices for which ``torch.distributed`` has no backend.

    Raises:
        ValueError: one of ``devices`` is such a device.
    """
    for device in devices or ():
        if device.type in _WITHOUT_BACKEND:
            raise RefusalError(
                f"{owner}: needs accelerator='cpu' or 'gpu' (CUDA), not {device.type!r}; torch.distributed cannot send from "
                f"{device.type.upper()}, so use Trainer(accelerator='cpu')"
            )


class OnDevice(ParallelStrategy):
    """A strategy whose collectives take tensors wherever they are. Stands before Lightning's strategy among the base classes."""

    def set_world_ranks(self) -> None:
        """Refuse Apple's GPUs. Called when the Trainer is made, before any process starts."""
        refuse_devices(type(self).__name__, self.parallel_devices)
        super().set_world_ranks()  # type: ignore[misc]

    def _setup_distributed(self) -> None:
        """Create the default group of ``ModelParallelStrategy``, from which Lightning then makes its mesh.

        With gloo it is unbound from the device, see :func:`~lightning_dopt.comm.groups.unsplit`.
        """
        super()._setup_distributed()  # type: ignore[misc]
        if device_backend() is None:
            default: Any = dist.group.WORLD
            default.bound_device_id = None

    def _needs_device(self, tensor: Any, group: Any) -> bool:
        """Whether a tensor is on the host and the group does not take it from there, as NCCL does not."""
        if not (isinstance(tensor, Tensor) and tensor.is_cpu) or self.root_device.type == "cpu":
            return False
        return dist.is_initialized() and device_of(group).type != "cpu"

    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        """Reduce a tensor over all ranks, in place. Lightning does not move what is logged with ``sync_dist=True``."""
        if not self._needs_device(tensor, group):
            return super().reduce(tensor, group, reduce_op)  # type: ignore[safe-super]
        return tensor.copy_(super().reduce(tensor.to(self.root_device), group, reduce_op))  # type: ignore[safe-super]

    def all_gather(self, tensor: Tensor, group: Any = None, sync_grads: bool = False) -> Tensor:
        """Stack the tensors of all ranks, on the device of ``tensor``."""
        if not self._needs_device(tensor, group):
            return super().all_gather(tensor, group, sync_grads)
        return super().all_gather(tensor.to(self.root_device), group, sync_grads).cpu()

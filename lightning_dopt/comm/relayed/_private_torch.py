"""Changes to ``torch.distributed`` in a process with relayed ranks. They also cover calls by Lightning and by the user."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from datetime import timedelta
from typing import Any

import torch
from torch import Tensor
from torch.distributed import distributed_c10d

from lightning_dopt.comm import groups
from lightning_dopt.comm.relayed import encoding
from lightning_dopt.errors import RefusalError

_c10d: Any = distributed_c10d
_new_group: Any = getattr(_c10d, "_new_group_with_tag", None)
_wait: Any = _c10d.Work.wait
_library: Any = torch.library.Library("_c10d_functional", "IMPL")  # type: ignore[no-untyped-call]


def forbid_pickles() -> None:
    """Let torch's collectives of objects send plain data only, and ``ZeroRedundancyOptimizer`` too if it has been imported.

    Raises:
        ValueError: this torch sends objects in another way.
    """
    _replace("_object_to_tensor", _object_to_tensor)
    _replace("_tensor_to_object", _tensor_to_object)
    _replace("_unpickler", None)
    zero = sys.modules.get("torch.distributed.optim.zero_redundancy_optimizer")
    if zero is not None:
        _replace("_broadcast_object", _broadcast_object, zero)


def _broadcast_object(value: Any, src_rank: int, group: Any = None, device: Any = None) -> Any:
    """All ranks fail together, since training continues after a failed save."""
    box: list[Any] = [None]
    if _c10d.get_rank() == src_rank:
        try:
            box = [encoding.to_tensor(value)]
        except TypeError as error:
            box = [str(error)]
    _c10d.broadcast_object_list(box, src_rank, group)
    if isinstance(box[0], str):
        raise TypeError(box[0])
    return encoding.from_tensor(box[0])


def _object_to_tensor(value: Any, device: Any, *_: Any, **__: Any) -> tuple[Tensor, Tensor]:
    data = encoding.to_tensor(value, exact=True)
    return data.to(device), torch.tensor([data.numel()], device=device)


def _tensor_to_object(data: Tensor, size: Any, *_: Any, **__: Any) -> Any:
    return encoding.from_tensor(data[: int(size)].cpu())


def around_new_groups(
    choose: Callable[[Sequence[int] | None, timedelta | None, Any], tuple[timedelta | None, Any]],
    connected: Callable[[Any], None],
) -> None:
    """Let ``choose`` give each new group its timeout and backend, from its ranks and the wanted ones. ``connected`` gets it."""

    def new_group(ranks: Any = None, timeout: Any = None, backend: Any = None, *args: Any, **options: Any) -> Any:
        timeout, backend = choose(ranks, timeout, backend)
        group = _new_group(ranks, timeout, backend, *args, **options | groups.binding(backend))
        connected(group)
        return group

    _replace("_new_group_with_tag", new_group)


def around_waits(waiting: Callable[[], AbstractContextManager[None]]) -> None:
    """Run each wait for an operation within a context, unless it has a timeout of its own."""

    def wait(self: Any, *args: Any, **options: Any) -> Any:
        if args or options:
            return _wait(self, *args, **options)
        with waiting():
            return _wait(self)

    _replace("wait", wait, _c10d.Work)


def gather_without_coalescing(device: torch.device) -> None:
    """Let ``DTensor`` gather by gloo's plain operation. It would take the coalesced one, which crashes for tensors of a GPU."""

    def all_gather_into_tensor(tensor: Tensor, group_size: int, group: Any) -> Tensor:
        if isinstance(group, str):
            group = _c10d._resolve_process_group(group)
        parts = tensor.new_empty(group_size, *tensor.shape)
        _c10d.all_gather(list(parts), tensor.contiguous(), group)
        return parts.flatten(0, 1) if tensor.dim() else parts

    key = torch._C._dispatch_key_for_device(device.type)
    _library.impl("all_gather_into_tensor", all_gather_into_tensor, key)


def _replace(name: str, value: object, owner: object = _c10d) -> None:
    if not hasattr(owner, name):
        raise RefusalError(
            f"torch {torch.__version__} cannot train safely through `dopt host` with fixed ranks; "
            'update lightning_dopt, use a torch from 2.4 to 2.14, or use strategy="slow_link"'
        )
    setattr(owner, name, value)

"""Two changes to ``torch.distributed`` in a process with relayed ranks. They also cover calls by Lightning and by the user."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.distributed import distributed_c10d

from lightning_dopt.comm.relayed import encoding
from lightning_dopt.errors import RefusalError

_c10d: Any = distributed_c10d
_new_group: Any = getattr(_c10d, "_new_group_with_tag", None)


def forbid_pickles() -> None:
    """Let torch's collectives of objects send plain data only.

    Raises:
        ValueError: this torch sends objects in another way.
    """
    _replace("_object_to_tensor", _object_to_tensor)
    _replace("_tensor_to_object", _tensor_to_object)
    _replace("_unpickler", None)


def _object_to_tensor(value: Any, device: Any, *_: Any, **__: Any) -> tuple[Tensor, Tensor]:
    data = encoding.to_tensor(value)
    return data.to(device), torch.tensor([data.numel()], device=device)


def _tensor_to_object(data: Tensor, size: Any, *_: Any, **__: Any) -> Any:
    return encoding.from_tensor(data[: int(size)].cpu())


def around_new_groups(choose: Callable[[Sequence[int] | None, Any], Any], connected: Callable[[], None]) -> None:
    """Let ``choose`` give each new group its backend, from its ranks and the wanted one. Then call ``connected``."""

    def new_group(ranks: Any = None, timeout: Any = None, backend: Any = None, *args: Any, **options: Any) -> Any:
        group = _new_group(ranks, timeout, choose(ranks, backend), *args, **options)
        connected()
        return group

    _replace("_new_group_with_tag", new_group)


def _replace(name: str, value: object) -> None:
    if not hasattr(_c10d, name):
        raise RefusalError(
            f"torch {torch.__version__} cannot train safely through `dopt host` with fixed ranks; "
            'update lightning_dopt, use a torch from 2.4 to 2.14, or use strategy="slow_link"'
        )
    setattr(_c10d, name, value)

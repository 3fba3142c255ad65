"""Lets one method of a Trainer of transformers take this rank's numbers for those of all ranks, instead of gathering them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import wraps
from typing import Any

import torch
from torch import Tensor
from typing_extensions import override


class _Proxy:
    """Stands for an object, with some attributes replaced. Methods that are called through it get the real object as ``self``."""

    def __init__(self, target: Any, replaced: Mapping[str, Any]) -> None:
        object.__setattr__(self, "parts", (target, replaced))

    @override
    def __getattribute__(self, name: str) -> Any:
        """Also answer for ``__class__``, which ``super()`` and ``isinstance`` ask for."""
        target, replaced = object.__getattribute__(self, "parts")
        if name in replaced:
            return replaced[name]
        return getattr(target, name)

    @override
    def __setattr__(self, name: str, value: Any) -> None:
        target, _ = object.__getattribute__(self, "parts")
        setattr(target, name, value)


def with_local_gathers(method: Callable[..., Any], applies: Callable[[Any], bool]) -> Callable[..., Any]:
    """Return a method in which ``self.accelerator`` gathers nothing. The user's code that it calls still has the real one.

    Args:
        method: A function of the Trainer's class.
        applies: Takes the Trainer, and returns whether this call must not gather.
    """

    @wraps(method)
    def replaced(trainer: Any, *args: Any, **options: Any) -> Any:
        if not applies(trainer):
            return method(trainer, *args, **options)

        def gather(value: Tensor, *_: Any, **__: Any) -> Tensor:
            return torch.cat([torch.atleast_1d(value)] * trainer.args.world_size)  # type: ignore[no-untyped-call]

        accelerator = _Proxy(trainer.accelerator, {"gather": gather, "gather_for_metrics": gather})
        return method(_Proxy(trainer, {"accelerator": accelerator}), *args, **options)

    return replaced

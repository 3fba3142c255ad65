"""Lets one method of a Trainer of transformers take this rank's numbers for those of all ranks, instead of gathering them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import wraps
from typing import Any

import torch
from torch import Tensor


class _View:
    """An object, but for some attributes. Methods that are called through it get the object itself."""

    def __init__(self, target: Any, replaced: Mapping[str, Any]) -> None:
        object.__setattr__(self, "parts", (target, replaced))

    def __getattribute__(self, name: str) -> Any:
        """Also answer for ``__class__``, which ``super()`` and ``isinstance`` ask for."""
        target, replaced = object.__getattribute__(self, "parts")
        return replaced[name] if name in replaced else getattr(target, name)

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

        accelerator = _View(trainer.accelerator, {"gather": gather, "gather_for_metrics": gather})
        return method(_View(trainer, {"accelerator": accelerator}), *args, **options)

    return replaced

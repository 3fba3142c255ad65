"""Checks of the options that all strategies have, and of those that a strategy lacks, such as misspelt ones."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Mapping
from difflib import get_close_matches
from typing import Any

import torch.distributed as dist

from lightning_dopt.errors import RefusalError
from lightning_dopt.strategies.base import ddp_options


def refuse_unknown(cls: type, options: Mapping[str, Any]) -> None:
    """Compare options with those that a class takes.

    Raises:
        TypeError: an option is unknown; says which one is meant, or lists all.
    """
    known = options_of(cls)
    if known is None:
        return
    for name, value in options.items():
        if name in known:
            continue
        advice = f"it has {', '.join(sorted(known))}"
        similar = get_close_matches(name, known, 1)
        if similar:
            advice = f"did you mean {similar[0]!r}?"
        raise TypeError(f"{cls.__name__}({name}={value!r}): no such option; {advice}")


def without_options_of_ddp(cls: type, options: dict[str, Any]) -> dict[str, Any]:
    """Translate, drop or refuse those options of ``DDPStrategy`` that a class lacks."""
    known = options_of(cls)
    return options if known is None else ddp_options.translated(cls.__name__, known, options)


def accept_options_of_ddp(cls: Any) -> None:
    """Let a constructor do that. In its signature, they would fill every help text and saved configuration."""
    init = cls.__init__

    @functools.wraps(init)
    def wrapper(self: Any, *args: Any, **options: Any) -> None:
        init(self, *args, **without_options_of_ddp(cls, options))
        self.options_of_ddp = {**self.options_of_ddp, **ddp_options.followed(options)}

    cls.__init__ = wrapper


def options_of(cls: type) -> set[str] | None:
    """The names that a class takes itself, or hands to its base classes with ``**options``.

    ``None`` if the names are unknown: the user's own subclass may use some of its ``**options`` itself.
    """
    names: set[str] = set()
    for base in cls.__mro__:
        if "__init__" not in vars(base):
            continue
        parameters = list(inspect.signature(vars(base)["__init__"]).parameters.values())[1:]
        names |= {p.name for p in parameters if p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)}
        names -= set(getattr(cls, "_fixed_options", ()))
        if all(p.kind is not p.VAR_KEYWORD for p in parameters):
            return names
        if not base.__module__.startswith("lightning_dopt."):
            return None
    return names


def check_backend(owner: str, backends: str | None) -> None:
    """Refuse a ``process_group_backend`` that this torch does not have.

    Raises:
        ValueError: torch lacks the backend; lists those that it has.
    """
    if backends is None:
        return
    for backend in backends.split(","):
        # An entry may name its device first, as in "cuda:nccl".
        if not dist.is_backend_available(backend.rpartition(":")[2]):
            known = [b for b in dist.Backend.backend_list if b not in ("undefined", "fake")]
            available = ", ".join(b for b in known if dist.is_backend_available(b))
            raise RefusalError(
                f"{owner}(process_group_backend={backends!r}): must be None or of what this torch has: {available}"
            )

"""Checks of the options that all strategies have, and of those that a strategy lacks, such as misspelt ones."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from difflib import get_close_matches
from typing import Any, TypeVar

import torch.distributed as dist

from lightning_dopt.errors import RefusalError

T = TypeVar("T", bound="KnownOptions")


class KnownOptions:
    """Refuses unknown options of any strategy that derives from it, in one line with the name that the user wrote.

    Python itself would name the base class to which a named strategy hands its ``**options``.

    Raises:
        TypeError: an option that neither the strategy nor its base classes have.
    """

    def __new__(cls: type[T], *args: Any, **options: Any) -> T:
        """Check the options' names; their values are checked by ``__init__``."""
        refuse_unknown(cls, options)
        replacement: T | None = cls._replacement(*args, **options)
        return super().__new__(cls) if replacement is None else replacement

    @classmethod
    def _replacement(cls, *args: Any, **options: Any) -> Any:
        """Return a strategy of another class that this call creates instead, or ``None``.

        A subclass cannot do this in ``__new__``: jsonargparse would read the options from there, and no longer from ``__init__``.
        """
        return None


def refuse_unknown(cls: type, options: Mapping[str, Any]) -> None:
    """Compare options with those that a class takes.

    Raises:
        TypeError: an option is unknown; says which one is meant, or lists all.
    """
    known = options_of(cls)
    for name in options:
        if known is not None and name not in known:
            near = get_close_matches(name, known, 1)
            advice = f"did you mean {near[0]!r}?" if near else f"it has {', '.join(sorted(known))}"
            raise TypeError(f"{cls.__name__}({name}={options[name]!r}): no such option; {advice}")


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
        names |= set(vars(base).get("_popped_options", ()))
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
    for backend in backends.split(",") if backends is not None else ():
        if not dist.is_backend_available(backend.rpartition(":")[2]):
            known = [b for b in dist.Backend.backend_list if b not in ("undefined", "fake")]
            here = ", ".join(b for b in known if dist.is_backend_available(b))
            raise RefusalError(
                f"{owner}(process_group_backend={backends!r}): must be None or of what this torch has: {here}"
            )

"""Methods that are wrapped for the time of a run."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

_ABSENT = object()


class Patches:
    """Wraps methods of objects and classes, and restores them."""

    def __init__(self) -> None:
        self._before: list[tuple[Any, str, Any]] = []

    def wrap(self, owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
        """Let a call of ``owner.name(...)`` be ``wrapper(original, ...)``."""
        original = getattr(owner, name)

        def wrapped(*args: Any, **kwargs: Any) -> Any:
            return wrapper(original, *args, **kwargs)

        self._before.append((owner, name, vars(owner).get(name, _ABSENT)))
        setattr(owner, name, wrapped)

    def undo(self) -> None:
        """Restore all methods."""
        while self._before:
            owner, name, before = self._before.pop()
            if before is _ABSENT:
                delattr(owner, name)
            else:
                setattr(owner, name, before)

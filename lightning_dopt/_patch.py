"""Replace an attribute of an object for a while."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any


def patch(owner: Any, **values: Any) -> Callable[[], None]:
    """Give an object attributes of its own, such as functions in place of methods.

    Returns:
        A function that restores what the object had before, also if that was the user's own replacement.
    """
    own = vars(owner)
    before = {name: own[name] for name in values if name in own}
    own.update(values)

    def undo() -> None:
        for name in values:
            own.pop(name, None)
        own.update(before)

    return undo


@contextmanager
def patched(owner: Any, **values: Any) -> Iterator[None]:
    """Within the block, an object has these attributes; see :func:`patch`."""
    undo = patch(owner, **values)
    try:
        yield
    finally:
        undo()

"""Errors of disks and buckets are refusals: the user can mend them, and a traceback would not help."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from lightning_dopt.errors import as_refusal


@contextmanager
def refusing_os_errors() -> Iterator[None]:
    """Within the block or the decorated function, an ``OSError`` becomes a refusal with the same class and message."""
    try:
        yield
    except OSError as error:
        # This passes on refusals, and the classes of other libraries, which may not allow a copy.
        if type(error).__module__ != "builtins":
            raise
        raise as_refusal(error) from error

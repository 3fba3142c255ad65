"""Errors that the package raises on purpose. They are defined here because ``dopt host`` raises them without torch."""

from __future__ import annotations

import argparse
from functools import cache
from typing import Any, NoReturn, TypeVar, cast

Error = TypeVar("Error", bound=Exception)


class Refusal(Exception):  # noqa: N818
    """An error with a message that tells the user all that is needed: what cannot be done, and what to do instead.

    ``dopt`` prints a refusal in one line. Any other error may be a bug, and keeps its traceback.
    Each refusal is also an instance of the built-in class that fits it, such as ``ValueError`` or ``FileNotFoundError``.
    """


class RefusalError(Refusal, ValueError):
    """The usual refusal: an option, a model or a file cannot be used."""


class BadInputError(Refusal):
    """Invalid input; the message says what is wrong."""


def as_refusal(error: Error) -> Error:
    """Return a copy of a built-in error that is also a :class:`Refusal`, as in ``raise as_refusal(TimeoutError("..."))``."""
    if isinstance(error, Refusal):
        return error
    arguments = error.__reduce__()[1]  # unlike `args`, these include the file name of an OSError
    builtin: type = type(error)
    return cast(Error, _refusal_class(builtin)(*arguments))


def is_for_user(error: Exception) -> bool:
    """Return whether an error is a refusal, or the operating system's answer about a file or a port.

    Use it only where none of the user's code runs, which needs its traceback for a missing file too.
    """
    if isinstance(error, Refusal):
        return True
    return isinstance(error, OSError) and error.errno is not None


@cache
def _refusal_class(builtin: type[Exception]) -> type[Exception]:
    """Return the subclass of a built-in error for refusals. It is made on demand, since ``errno`` chooses among many."""
    if builtin is ValueError:
        return RefusalError

    def reduce(self: Exception) -> tuple[Any, ...]:
        # Pickle cannot find this class by its name.
        arguments = builtin.__reduce__(self)[1]
        return as_refusal, (builtin(*arguments),)

    return type(builtin.__name__, (builtin, Refusal), {"__reduce__": reduce})


class RefusingParser(argparse.ArgumentParser):
    """Raises a :class:`RefusalError` for a bad command line, instead of printing its usage and exiting."""

    def error(self, message: str) -> NoReturn:
        """Refuse the command line."""
        raise RefusalError(message)

"""The error by which recipes refuse data and options."""

from __future__ import annotations

from typing_extensions import override

from lightning_dopt.errors import RefusalError
from lightning_dopt.files.terminal import printable
from lightning_dopt_command.errors import BadInputError

TOO_DEEP = "is nested too deeply; a row may have 100 levels of lists and objects"
"""Python itself follows several hundred."""


class InputError(BadInputError, RefusalError):
    """Data or options that a recipe cannot use. It is a ``ValueError``, and ``dopt`` prints its message as it is."""

    @override
    def __str__(self) -> str:
        # The message may quote a file, with control characters in it.
        return printable(super().__str__())

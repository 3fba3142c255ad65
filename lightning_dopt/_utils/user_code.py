"""Warnings that name a file and line of the user's code, since those of the package would tell users nothing."""

from __future__ import annotations

import inspect
import sys
import traceback
import warnings
from collections.abc import Callable
from typing import Any, NamedTuple

import torch.distributed as dist

_FRAMEWORKS = {
    "lightning",
    "lightning_dopt",
    "lightning_fabric",
    "lightning_utilities",
    "pytorch_lightning",
    "torch",
    "torchmetrics",
    *sys.stdlib_module_names,
}
_WARNED: dict[Any, Any] = {}


class SourceLine(NamedTuple):
    """A place in a Python file."""

    file: str
    number: int


def _is_framework(module: str) -> bool:
    return module.partition(".")[0] in _FRAMEWORKS


def caller() -> SourceLine | None:
    """Return the innermost line of the user's code that this thread is running, such as the call of ``fit``."""
    for frame, number in traceback.walk_stack(sys._getframe()):
        if not _is_framework(frame.f_globals.get("__name__", "")):
            return SourceLine(frame.f_code.co_filename, number)
    return None


def definition(function: Callable[..., Any]) -> SourceLine | None:
    """Return the first line of a function or method, if it is the user's."""
    function = inspect.unwrap(function)
    code = getattr(function, "__code__", None)
    if code is None or _is_framework(function.__module__ or ""):
        return None
    return SourceLine(code.co_filename, code.co_firstlineno)


def warn(message: str, line: SourceLine | None = None) -> None:
    """Warn once at a line, by default that of :func:`caller`. Filters know the warning by ``module="lightning_dopt"``."""
    file, number = line or caller() or SourceLine("lightning_dopt", 0)
    warnings.warn_explicit(message, UserWarning, file, number, "lightning_dopt", _WARNED)


def warn_on_first_rank(message: str) -> None:
    """Warn of something that all ranks find alike."""
    if not dist.is_initialized() or dist.get_rank() == 0:
        warn(message)

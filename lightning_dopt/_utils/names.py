"""Names of tensors, and the one lookup of components by name: for arguments, configuration files and the command line."""

from __future__ import annotations

import inspect
from abc import ABC
from collections.abc import Mapping
from typing import TypeVar

T = TypeVar("T")

COMPILED = "_orig_mod"
"""The name under which the wrapper of ``torch.compile`` holds its module."""

_short_names: dict[type, list[str]] = {}


def register(names: Mapping[str, type]) -> None:
    """Give classes short names, such as ``top_k``. A class may have several."""
    for name, cls in names.items():
        _short_names.setdefault(cls, []).append(name)


def known(kind: type[T]) -> dict[str, type[T]]:
    """Return all components of a kind by name: the registered short names, then other subclasses, custom ones too.

    Search it with :func:`lightning_dopt._utils.checks.find`, which accepts every spelling of a name.
    """
    short = {name: cls for cls, names in _short_names.items() if issubclass(cls, kind) for name in names}
    return short | {
        name: cls for name, cls in classes_of(kind).items() if cls not in _short_names and name not in short
    }


def classes_of(kind: type[T]) -> dict[str, type[T]]:
    """Return all concrete subclasses of ``kind``, by class name. If two have the same name, the first one defined is used."""
    ready = not (inspect.isabstract(kind) or ABC in kind.__bases__ or kind.__name__.startswith("_"))
    found = {kind.__name__: kind} if ready else {}
    for cls in kind.__subclasses__():
        found |= {name: inner for name, inner in classes_of(cls).items() if name not in found}
    return found


def plain_name(name: str) -> str:
    """Return the name that an entry of a state dict has without ``torch.compile``."""
    if COMPILED not in name:
        return name
    return ".".join(part for part in name.split(".") if part != COMPILED)

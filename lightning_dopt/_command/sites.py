"""The runtime of sites without the import of torch, and with it ``dopt status`` and ``dopt stop``."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path
from types import ModuleType

from . import BadInputError

_PACKAGE = f"{__name__}_package"


def runtime(name: str) -> ModuleType:
    """Import a module of ``lightning_dopt.strategies.sites.runtime`` that needs no torch."""
    if _PACKAGE not in sys.modules:  # under its own name the folder would import its parent first
        package = sys.modules[_PACKAGE] = ModuleType(_PACKAGE)
        package.__path__ = [str(Path(__file__).parents[1] / "strategies" / "sites" / "runtime")]
    return import_module(f"{_PACKAGE}.{name}")


def answer(command: str, words: Sequence[str]) -> str:
    """Return the output of one of the two commands.

    Raises:
        BadInputError: there is no such run, or its store cannot be reached.
    """
    try:
        return str(runtime("status").command(command, words))
    except (ValueError, OSError, ImportError) as error:
        raise BadInputError(runtime("places").without_invitation(str(error))) from error

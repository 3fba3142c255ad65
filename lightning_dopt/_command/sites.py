"""Import modules of ``lightning_dopt.sites`` without torch, and answer ``dopt status`` and ``dopt stop`` with them."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path
from types import ModuleType

from . import BadInputError
from .errors import is_for_user


def without_torch(folder: str, name: str) -> ModuleType:
    """Import a module that needs no torch from a folder of ``lightning_dopt``."""
    alias = f"{__name__}_{Path(folder).name}"
    if alias not in sys.modules:  # under its own name the folder would import its parent first
        package = sys.modules[alias] = ModuleType(alias)
        package.__path__ = [str(Path(__file__).parents[1] / folder)]
    return import_module(f"{alias}.{name}")


def runtime(name: str) -> ModuleType:
    """Import a module of ``lightning_dopt.sites`` that needs no torch."""
    return without_torch("sites", name)


def answer(command: str, words: Sequence[str]) -> str:
    """Return the output of one of the two commands.

    Raises:
        BadInputError: there is no such run, or its store cannot be reached.
    """
    from .overview import commands  # it imports this module

    try:
        return commands.command(command, words)
    except (ValueError, OSError, ImportError) as error:
        # An ImportError names the package that a bucket or a secret needs.
        if not (is_for_user(error) or isinstance(error, ImportError)):
            raise
        raise BadInputError(runtime("places").without_invitation(str(error))) from error

"""Pickle and copy a strategy as it was before its first run, since threads, process groups and engines cannot be."""

from __future__ import annotations

from collections.abc import Collection
from copy import copy, deepcopy
from typing import Any

from lightning_dopt._utils.part import Part


def unused_state(strategy: Any, of_lightning: Collection[str]) -> dict[str, Any]:
    """Return the attributes of a strategy that has not run yet, in a form that a run leaves unchanged.

    Args:
        strategy: The strategy, connected to its module.
        of_lightning: The names of the attributes that are left out, since Lightning keeps them fit for pickling.
    """
    own = {name: value for name, value in vars(strategy).items() if name not in of_lightning}
    helpers = {name: value for name, value in own.items() if _is_helper(value)}
    module = strategy.lightning_module
    options = [value for name, value in vars(strategy).items() if name not in helpers]
    shared = {id(each): each for each in (strategy, module, module.trainer, *options)}
    containers = {name: copy(value) for name, value in own.items() if type(value) in (list, dict, set)}
    return own | containers | deepcopy(helpers, shared)


def _is_helper(value: object) -> bool:
    """Return whether a value is an object of this package that may gather state. Components of plans have none."""
    return type(value).__module__.startswith("lightning_dopt.") and not isinstance(value, Part)

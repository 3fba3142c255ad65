"""Pickled components, as in the hyperparameters of a checkpoint: their format, and ``torch.load(weights_only=True)``."""

from __future__ import annotations

from typing import Any

import torch

from lightning_dopt._earlier import options, table
from lightning_dopt._earlier.lookup import family, is_ours, resolve, spelling
from lightning_dopt._utils.part import Part
from lightning_dopt.checkpoints.format import FORMAT, refuse_newer


def install() -> None:
    """Give pickles of components a format, and let ``weights_only`` load the package's own, also by earlier paths.

    They hold nothing but their arguments. A function among these is still refused.
    """
    Part.__getstate__ = _state  # type: ignore[attr-defined]
    Part.__setstate__ = _restore  # type: ignore[attr-defined]
    classes = [cls for cls in family(Part) if is_ours(cls)]
    allowed: list[Any] = list(classes)
    if torch.__version__ >= "2.6":  # before, a class has only its own path, and loading is not weights_only by default
        allowed += [(cls, path) for cls in classes for path in _earlier_paths(cls)]
    torch.serialization.add_safe_globals(allowed)


def _earlier_paths(cls: type) -> list[str]:
    modules = _MOVED.get(cls.__module__, []) + [
        module for row in table.NAMES if row.name == cls.__name__ for module in row.modules
    ]
    return [spelling(f"{module}:{cls.__name__}") for module in modules]


_MOVED = {spelling("outer.optimizers"): ["outer"]}  # a module that has become a package
for _earlier, _present in table.ALIASES.items():
    _MOVED.setdefault(spelling(_present or _earlier), []).append(_earlier)


def _state(part: Part) -> dict[str, Any]:
    return {**vars(part), "_format": FORMAT}


def _restore(part: Part, state: dict[str, Any]) -> None:
    state = dict(state)
    version = state.pop("_format", None)
    if version is not None:
        refuse_newer(version, f"the pickled {type(part).__name__}")
        _fill(part, state)
        return
    for path, earlier, present in table.ATTRIBUTES:
        if earlier in state and isinstance(part, resolve(path)):
            state[present] = state.pop(earlier)
    for name, option in table.OPTIONS.items():
        owners = [resolve(path) for path in option.owners if path.startswith("corrections:")]
        if name in state and isinstance(part, tuple(owners)):
            options.keep(part, name, state.pop(name))
    for cls in map(resolve, table.GAINED_ATTRIBUTES):
        if isinstance(part, cls):
            state = vars(cls(**{p.name: state[p.name] for p in cls._parameters() if p.name in state})) | state
    _fill(part, state)


def _fill(part: Part, state: dict[str, Any]) -> None:
    """Set the attributes. An argument that was added since gets its default, which means what happened without it."""
    vars(part).update(state)
    for parameter in part._parameters():
        if parameter.default is not parameter.empty and not hasattr(part, parameter.name):
            vars(part)[parameter.name] = parameter.default

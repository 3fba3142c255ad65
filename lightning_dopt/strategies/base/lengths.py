"""Read the length of a schedule from the numbers that its scheduler holds. A function may have a state, so none is called."""

from __future__ import annotations

import inspect
import itertools
import math
from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import partial
from types import MethodType
from typing import Any

from torch.utils.data import DataLoader

from lightning_dopt.lightning import sized_len

_LENGTHS = ("T_max", "total_steps", "total_iters", "t_initial")
"""The attributes in which the schedulers of torch and timm keep their length."""
_OF_THE_START = {"estimated_stepping_batches", "num_training_batches", "world_size"}
"""A function that reads one of these follows the ranks of each start."""
_LIBRARIES = ("torch.", "lightning.", "pytorch_lightning.")
_LONGEST_LIST = 16
"""Of a longer list, such as a table of learning rates, only the length counts."""


def signature(scheduler: Any) -> list[float] | None:
    """Return the numbers in a new scheduler's functions that may be lengths; ``None`` if these ask the Trainer in each call.

    A checkpoint restores the attributes of a scheduler, but no function. So one with another signature has another length.
    """
    found = list(_in_functions(scheduler))
    if any(isinstance(each, str) for each in found):
        return None
    return [each for each in found if not isinstance(each, str) and each >= 1]


def ends_at(scheduler: Any, steps: float, tolerance: float) -> bool:
    """Return whether a scheduler shows that it was built for about so many steps."""
    parts = getattr(scheduler, "_schedulers", None)
    if parts:  # one after the other, or side by side
        begins = getattr(scheduler, "_milestones", None) or [0]
        return any(
            ends_at(parts[-1], length, tolerance * steps / length) for length in {steps, max(steps - begins[-1], 1)}
        )
    lengths = [getattr(scheduler, name, None) for name in _LENGTHS]
    variables = numbers_in_functions(scheduler)
    # A function may hold the epochs and their steps, or a warm-up and the rest.
    if any(steps in (a * b, a + b) for a, b in itertools.combinations(variables, 2)):
        return True
    numbers = [*lengths, *_in_functions(scheduler, with_constants=True)]
    return any(isinstance(n, int | float) and math.isclose(n, steps, rel_tol=tolerance) for n in numbers)


def numbers_in_functions(scheduler: Any) -> list[float]:
    """Return the numbers to which the functions of a ``LambdaLR``, or the ``get_lr`` of a custom class, refer."""
    return [each for each in _in_functions(scheduler) if not isinstance(each, str)]


def _in_functions(scheduler: Any, with_constants: bool = False) -> Iterator[float | str]:
    functions = list(getattr(scheduler, "lr_lambdas", ()))
    if not (functions or type(scheduler).__module__.startswith("torch.")):
        functions = [getattr(scheduler, "get_lr", None)]
    seen: dict[int, Any] = {}
    for function in functions:
        yield from _numbers(function, (), seen, with_constants)
    for part in getattr(scheduler, "_schedulers", ()):
        yield from _in_functions(part, with_constants)


def _numbers(value: Any, names: Collection[str], seen: dict[int, Any], with_constants: bool) -> Iterator[float | str]:
    """Yield the numbers within a value, and the names of :data:`_OF_THE_START` that it reads.

    Of an object, only the attributes with the names that a function uses count.
    """
    if isinstance(value, int | float):
        yield float(value)  # a checkpoint with a subclass, such as NumPy's, would not open with weights_only
    identity = id(value.__func__) + id(value.__self__) if inspect.ismethod(value) else id(value)
    if identity in seen or isinstance(value, int | float) or inspect.ismodule(value):
        return
    seen[identity] = value
    if isinstance(value, list | tuple):
        parts = list(value) if len(value) <= _LONGEST_LIST else [len(value)]
    elif isinstance(value, DataLoader):
        parts = [sized_len(value)]
    elif isinstance(value, partial):
        parts = [value.func, *value.args, *value.keywords.values()]
    elif inspect.ismethod(value):
        names = value.__func__.__code__.co_names if inspect.isfunction(value.__func__) else ()
        parts = [value.__func__, *_named(value.__self__, names)]
    elif inspect.isfunction(value):
        code = value.__code__
        names = [*code.co_names, *(key for key in code.co_consts if isinstance(key, str))]
        yield from _OF_THE_START.intersection(code.co_names)
        parts = [*_cells(value), *(value.__defaults__ or ()), *_named(value.__globals__, code.co_names)]
        parts += code.co_consts if with_constants else ()
    elif not names and callable(value) and inspect.isfunction(type(value).__call__):
        parts = [value.__call__]
    else:
        parts = _named(value, names)
    for part in parts:
        yield from _numbers(part, names, seen, with_constants)


def _cells(function: Any) -> Iterator[Any]:
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # the variable has no value yet
            yield cell.cell_contents


def _named(owner: Any, names: Collection[str]) -> list[Any]:
    """Return some entries, attributes and methods without calling a property. One such as ``hparams`` keeps its in ``_hparams``."""
    held = owner if isinstance(owner, dict) else getattr(owner, "__dict__", {})
    functions = filter(inspect.isfunction, (getattr(type(owner), name, None) for name in names if name not in held))
    methods = [MethodType(each, owner) for each in functions if not str(each.__module__).startswith(_LIBRARIES)]
    return [*(held[key] for name in names for key in (name, f"_{name}") if key in held), *methods]

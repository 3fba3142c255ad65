"""Read the length of a schedule from the numbers that its scheduler holds. A function may have a state, so none is called."""

from __future__ import annotations

import inspect
import itertools
import math
from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

_LENGTHS = ("T_max", "total_steps", "total_iters", "t_initial")
"""The attributes in which the schedulers of torch and timm keep their length."""
_FUNCTIONS = ("lr_lambdas", "_scale_fn_custom")
"""The attributes in which the schedulers of torch keep the user's functions."""
_LONGEST_LIST = 16
"""Of a longer list, such as a table of learning rates, only the length counts."""


def is_restored_whole(scheduler: Any) -> bool:
    """Return whether a checkpoint is known to restore all of a schedule. It holds no functions and no custom classes."""
    is_of_torch = type(scheduler).__module__.startswith("torch.")
    has_functions = any(getattr(scheduler, name, None) for name in _FUNCTIONS)
    return is_of_torch and not has_functions and all(map(is_restored_whole, getattr(scheduler, "_schedulers", ())))


def ends_at(scheduler: Any, steps: float, tolerance: float) -> bool:
    """Return whether a scheduler shows that it was built for about so many steps."""
    parts = getattr(scheduler, "_schedulers", None)
    if parts:  # one after the other, or side by side
        begins = getattr(scheduler, "_milestones", None) or [0]
        return any(
            ends_at(parts[-1], length, tolerance * steps / length) for length in {steps, max(steps - begins[-1], 1)}
        )
    lengths = [getattr(scheduler, name, None) for name in _LENGTHS]
    numbers = numbers_in_functions(scheduler, with_constants=True)
    # A function may hold the epochs and their steps, or a warm-up and the rest.
    if any(steps in (a * b, a + b) for a, b in itertools.combinations(numbers, 2)):
        return True
    return any(isinstance(n, int | float) and math.isclose(n, steps, rel_tol=tolerance) for n in lengths + numbers)


def numbers_in_functions(scheduler: Any, with_constants: bool = False) -> list[float]:
    """Return the numbers to which the functions of a ``LambdaLR``, or the ``get_lr`` of a custom class, refer."""
    functions = list(getattr(scheduler, "lr_lambdas", ()))
    if not (functions or type(scheduler).__module__.startswith("torch.")):
        functions = [getattr(scheduler, "get_lr", None)]
    seen: dict[int, Any] = {}
    return [number for function in functions for number in _numbers(function, (), seen, with_constants)]


def _numbers(value: Any, names: Collection[str], seen: dict[int, Any], with_constants: bool) -> Iterator[float]:
    """Yield the numbers within a value. Of an object, only the attributes with the names that a function uses count."""
    if isinstance(value, int | float):
        yield value
    if id(value) in seen or isinstance(value, int | float) or inspect.ismodule(value):
        return
    seen[id(value)] = value
    if isinstance(value, list | tuple):
        parts = list(value) if len(value) <= _LONGEST_LIST else [len(value)]
    elif isinstance(value, partial):
        parts = [value.func, *value.args, *value.keywords.values()]
    elif inspect.ismethod(value):
        names = value.__func__.__code__.co_names if inspect.isfunction(value.__func__) else ()
        parts = [value.__func__, *_named(value.__self__, names)]
    elif inspect.isfunction(value):
        code = value.__code__
        names = [*code.co_names, *(key for key in code.co_consts if isinstance(key, str))]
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
    """Return some entries or attributes without calling a property. A property such as ``hparams`` keeps its in ``_hparams``."""
    held = owner if isinstance(owner, dict) else getattr(owner, "__dict__", {})
    return [held[key] for name in names for key in (name, f"_{name}") if key in held]

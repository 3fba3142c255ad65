"""Argument checks that name the option, the value and what is allowed, in one line."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import timedelta
from difflib import get_close_matches
from typing import Any, TypeVar

from lightning_dopt.errors import RefusalError

T = TypeVar("T")


def check_int(owner: str, name: str, value: Any, minimum: int) -> int:
    """Return ``value`` if it is an integer of at least ``minimum``.

    Raises:
        ValueError: otherwise, naming ``owner(name=value)`` and the allowed range.
    """
    if isinstance(value, bool) or not isinstance(value, int) or value < minimum:
        raise RefusalError(f"{owner}({name}={value!r}): must be an integer of at least {minimum}")
    return value


def check_float(
    owner: str,
    name: str,
    value: Any,
    low: float,
    high: float = float("inf"),
    *,
    open_low: bool = False,
    open_high: bool = False,
) -> float:
    """Return ``value`` as a float if it lies in the interval from ``low`` to ``high`` (ends included unless open).

    Raises:
        ValueError: otherwise, naming ``owner(name=value)`` and the allowed interval.
    """
    number = isinstance(value, (int, float)) and not isinstance(value, bool)
    above = number and (value > low if open_low else value >= low)
    below = number and (value < high if open_high else value <= high)
    if not (above and below):
        left, right = "(" if open_low else "[", ")" if open_high or high == float("inf") else "]"
        raise RefusalError(f"{owner}({name}={value!r}): must be a number in {left}{low:g}, {high:g}{right}")
    return float(value)


def check_choice(owner: str, name: str, value: Any, allowed: Iterable[str]) -> str:
    """Return ``value`` if it is one of ``allowed``.

    Raises:
        ValueError: otherwise, listing the allowed values.
    """
    choices = list(allowed)
    if value not in choices:
        raise RefusalError(f"{owner}({name}={value!r}): must be one of {', '.join(map(repr, choices))}")
    return str(value)


def check_flag(owner: str, name: str, value: bool) -> bool:
    """Return ``value`` if it is a bool.

    Raises:
        ValueError: otherwise.
    """
    if not isinstance(value, bool):
        raise RefusalError(f"{owner}({name}={value!r}): must be True or False")
    return value


def check_duration(owner: str, name: str, value: timedelta | float) -> timedelta:
    """Return ``value`` as a ``timedelta``; plain numbers are seconds.

    Raises:
        ValueError: it is not longer than zero.
    """
    if isinstance(value, (int, float)) and not isinstance(value, bool) and 0 < value < timedelta.max.total_seconds():
        return timedelta(seconds=value)
    if not isinstance(value, timedelta) or value <= timedelta(0):
        raise RefusalError(f"{owner}({name}={value!r}): must be longer than zero, in seconds or as a timedelta")
    return value


# ---------------------------------------------------------------------- names


def find(name: str, known: Mapping[str, T]) -> T | None:
    """Return the entry with this name in any spelling: ``"TopK"``, ``"top_k"`` and ``"top-k"`` are the same name."""
    return next((value for key, value in known.items() if _letters(key) == _letters(name)), None)


def similar(name: str, known: Iterable[str]) -> str | None:
    """Return the most similar known name, or ``None``."""
    names = {_letters(key): key for key in known}
    close = get_close_matches(_letters(name), names, n=1, cutoff=0.7)
    return names[close[0]] if close else None


def did_you_mean(name: str, known: Iterable[str]) -> str:
    """Return ``"did you mean 'ring'?"`` if a known name is similar, otherwise ``"must be one of ..."``."""
    names = list(known)
    near = similar(name, names)
    return f"did you mean {near!r}?" if near else f"must be one of {', '.join(names)}"


def _letters(name: str) -> str:
    return name.replace("_", "").replace("-", "").lower()

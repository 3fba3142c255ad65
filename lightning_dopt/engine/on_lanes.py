"""Lets the communication coroutines of an engine find the parameters in the lanes, whatever their layout."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any, Concatenate, ParamSpec, TypeVar

from lightning_dopt.comm.world import Comm

P = ParamSpec("P")
T = TypeVar("T")


def on_lanes(method: Callable[Concatenate[Any, P], Comm[T]]) -> Callable[Concatenate[Any, P], Comm[T]]:
    """Decorate a coroutine of an engine: parameters with strides or memory of their own get them back when it ends.

    They are gathered first only for corrections, which may read the lanes in any call. A coroutine that sends or applies
    weights gathers them itself.
    """

    @wraps(method)
    def wrapped(engine: Any, /, *args: P.args, **options: P.kwargs) -> Comm[T]:
        flat = engine.flat
        if flat.places.special and engine.corrections:
            flat.reclaim()
        try:
            return (yield from method(engine, *args, **options))
        finally:
            flat.hand_back()

    return wrapped

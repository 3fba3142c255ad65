"""Calls that take turns in one thread, so that one computes while the message of another is in flight."""

from __future__ import annotations

import contextvars
import threading
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import torch

from lightning_dopt.errors import RefusalError

from ._private import saved_tensors_hooks

T = TypeVar("T")
_RUNNING = threading.local()


def take_turns(calls: Sequence[Callable[[], T]]) -> list[T]:
    """Run each call until its next :func:`switch`, then the next one, in a circle. Returns their results.

    The order depends on nothing but the calls, so all ranks start their collectives in the same order. A layer that is split by
    tensor switches after it has started its sum. The calls share torch's state of the thread: enter ``autocast`` and ``no_grad``
    around this function. If one call raises an error, the others are unwound.

    Raises:
        ImportError: greenlet is missing.
        ValueError: it is called within one of its calls.
    """
    if taking_turns():
        raise RefusalError("take_turns: cannot run within one of its own calls")
    if len(calls) == 1:
        return [calls[0]()]
    greenlet = import_greenlet()
    chunks = [greenlet.greenlet(call) for call in calls]
    for chunk in chunks:
        chunk.gr_context = contextvars.copy_context()  # a new greenlet would see no context variables
    results: dict[int, T] = {}
    _RUNNING.turns = greenlet.getcurrent(), _thread_state()
    try:
        while len(results) < len(chunks):
            for k, chunk in enumerate(chunks):
                if k not in results:
                    value = chunk.switch()
                    if chunk.dead:
                        results[k] = value
    finally:
        _RUNNING.turns = None
        for chunk in filter(None, chunks):  # started and not ended
            chunk.throw()
    return [results[k] for k in range(len(chunks))]


def taking_turns() -> bool:
    """Return whether this is within a call of :func:`take_turns`."""
    return getattr(_RUNNING, "turns", None) is not None


def switch() -> None:
    """Let the other calls of :func:`take_turns` run; nothing outside of it.

    Raises:
        ValueError: this call has entered a context that would apply to the others, too.
    """
    if not taking_turns():
        return
    scheduler, state = _RUNNING.turns
    if _thread_state() != state:
        raise RefusalError(
            "chunks cannot take turns within activation checkpointing, or an autocast or no_grad that the model enters itself; "
            "turn that off, or set chunks=1"
        )
    scheduler.switch()


def import_greenlet() -> Any:
    """Return the module ``greenlet``.

    Raises:
        ImportError: it is missing.
    """
    try:
        import greenlet
    except ImportError:
        raise ImportError("chunks that take turns need greenlet: pip install greenlet") from None
    return greenlet


def _thread_state() -> tuple[object, ...]:
    casts = [torch.get_autocast_dtype(kind) for kind in ("cpu", "cuda") if torch.is_autocast_enabled(kind)]
    return torch.is_grad_enabled(), casts, saved_tensors_hooks()

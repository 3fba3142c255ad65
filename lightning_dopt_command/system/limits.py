"""Limits of open files and of memory."""

from __future__ import annotations

import asyncio
import math
import sys
import warnings
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any

import psutil

if sys.platform != "win32":
    import resource

_SELECTED = 512
"""The sockets that ``select`` can watch on Windows."""


def open_files() -> float:
    """Return the number of files and sockets that :func:`serve` can have open."""
    if sys.platform == "win32":
        return _SELECTED
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return math.inf if soft == resource.RLIM_INFINITY else soft


def allow_open_files(wanted: int) -> None:
    """Raise the limit of open files, as far as the system lets this process."""
    if sys.platform == "win32":
        return
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY:
        wanted = min(wanted, hard)
    if 0 <= soft < wanted:
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def serve(coroutine: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine whose socket may serve again later. The usual event loop of Windows would keep that for ever."""
    if sys.platform != "win32":
        asyncio.run(coroutine)
        return
    loop = asyncio.SelectorEventLoop()
    try:
        loop.run_until_complete(coroutine)
    finally:
        while tasks := asyncio.all_tasks(loop):
            for task in tasks:
                task.cancel()
            loop.run_until_complete(asyncio.wait(tasks))
        loop.run_until_complete(loop.shutdown_default_executor())
        loop.close()


def swap() -> tuple[int, int]:
    """Return the free and the total bytes of swap.

    Raises:
        OSError: the system does not tell them.
    """
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", RuntimeWarning)  # sandboxes lack statistics that are not needed here
            found = psutil.swap_memory()
    except RuntimeError as error:  # Windows without its performance counters
        raise OSError(str(error)) from error
    return found.free, found.total

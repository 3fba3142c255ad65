"""The locks by which another process makes a host pause, in order to change its files."""

from __future__ import annotations

import fcntl
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

PAUSE, OBJECTS = "pause.lock", "objects.lock"


@contextmanager
def serving(folder: Path) -> Iterator[None]:
    """Wait for the end of a pause, and hold the objects. The host leaves the block when it :func:`should_pause`."""
    with ExitStack() as stack:
        with _locked(folder / PAUSE):
            stack.enter_context(_locked(folder / OBJECTS))
        yield


def should_pause(folder: Path) -> bool:
    """Return whether another process waits for the objects."""
    return _is_locked(folder / PAUSE)


def has_stopped(folder: Path) -> bool:
    """Return whether a host has served a folder, and no longer does."""
    return (folder / OBJECTS).exists() and not (_is_locked(folder / OBJECTS) or should_pause(folder))


def _is_locked(path: Path) -> bool:
    try:
        with _locked(path, fcntl.LOCK_NB):
            return False
    except OSError as error:
        return isinstance(error, BlockingIOError)


@contextmanager
def paused(folder: Path) -> Iterator[None]:
    """Keep a host away from its objects, whether it runs or not."""
    with _locked(folder / PAUSE), _locked(folder / OBJECTS):
        yield


@contextmanager
def _locked(path: Path, flags: int = 0) -> Iterator[None]:
    with path.open("a") as file:
        fcntl.flock(file, fcntl.LOCK_EX | flags)
        try:
            yield
        finally:
            fcntl.flock(file, fcntl.LOCK_UN)  # a fork would keep the lock of a file that is only closed

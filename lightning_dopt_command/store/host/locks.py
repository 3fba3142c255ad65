"""The locks by which another process makes a host pause, in order to change its files."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from lightning_dopt_command.system import files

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
        with _locked(path, waits=False):
            return False
    except OSError as error:
        return isinstance(error, BlockingIOError)


@contextmanager
def paused(folder: Path) -> Iterator[None]:
    """Keep a host away from its objects, whether it runs or not."""
    with _locked(folder / PAUSE), _locked(folder / OBJECTS):
        yield


@contextmanager
def _locked(path: Path, waits: bool = True) -> Iterator[None]:
    with path.open("ab") as file:
        if not files.lock(file.fileno(), waits):
            raise BlockingIOError
        try:
            yield
        finally:
            files.unlock(file.fileno())

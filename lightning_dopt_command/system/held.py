"""Rename and delete files that another program may hold open.

Windows refuses that until the file is closed. Virus scanners and indexers open each new one for a moment.
"""

from __future__ import annotations

import errno
import io
import os
import shutil
import sys
import time
from collections.abc import Callable
from pathlib import Path

from lightning_dopt_command import system

if sys.platform == "win32":
    import _winapi
    import msvcrt

Name = str | os.PathLike[str]

PATIENCE = 10.0
"""Seconds for which a file that is in use is tried again."""
_SHARE_ALL = 7
"""Lets other programs read, write and delete a file."""


def is_in_use(error: BaseException) -> bool:
    """Return whether an error may only mean that another program has the file open."""
    return system.IS_WINDOWS and isinstance(error, PermissionError)


def replace(source: Name, target: Name) -> None:
    """Rename a file or a folder, as ``os.replace`` does."""
    _patiently(lambda: os.replace(source, target))


def remove(path: Name) -> None:
    """Delete a file, if it exists."""
    _patiently(lambda: Path(path).unlink(missing_ok=True))


def remove_folder(path: Name) -> None:
    """Delete a folder with all that it holds."""
    _patiently(lambda: shutil.rmtree(path))


def remove_any(path: Path) -> None:
    """Delete a file or a folder."""
    (remove_folder if path.is_dir() else remove)(path)


def _patiently(action: Callable[[], object]) -> None:
    began = time.monotonic()
    while True:
        try:
            action()
            return
        except OSError as error:
            waited = time.monotonic() - began
            if not is_in_use(error) or waited > PATIENCE:
                raise
        time.sleep(min(0.005 + waited / 4, 0.5))


def open_to_read(path: Name) -> io.FileIO:
    """Open a file so that it can be deleted meanwhile."""
    if sys.platform == "win32" and not os.path.isdir(path):
        handle = _winapi.CreateFile(os.fspath(path), _winapi.GENERIC_READ, _SHARE_ALL, 0, _winapi.OPEN_EXISTING, 0, 0)
        return io.FileIO(msvcrt.open_osfhandle(handle, os.O_RDONLY | os.O_NOINHERIT))
    if os.path.isdir(path):  # which Windows reports as a lack of rights
        raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), path)
    return io.FileIO(path)

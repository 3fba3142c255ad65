"""Locks, flushes, owners and the order of files."""

from __future__ import annotations

import errno
import os
import stat
import sys
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path, PurePath
from typing import TypeVar

from lightning_dopt_command import system

if sys.platform == "win32":
    import msvcrt
else:
    import fcntl

P = TypeVar("P", bound=PurePath)

_CANNOT_SYNC = (errno.EINVAL, errno.ENOTSUP, errno.EBADF)
"""The errors by which network mounts say that they have no ``fsync``."""


def to_disk(path: str | os.PathLike[str]) -> None:
    """Write a file, or the names in a folder, from the system's cache to the disk."""
    # Windows opens no folders, and syncs only what is open for writing.
    if system.IS_WINDOWS and os.path.isdir(path):
        return
    descriptor = os.open(path, os.O_RDWR if system.IS_WINDOWS else os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in _CANNOT_SYNC:
            raise
    finally:
        os.close(descriptor)


def lock(descriptor: int, waits: bool = False, is_inherited: bool = True) -> bool:
    """Lock an open file, and return whether that has worked. The lock ends when the last process closes the file.

    One that is not inherited ends with this process, whichever forks it leaves.
    The package ``filelock`` would not do: a launcher hands its lock on to the process that cleans up after it.
    """
    if sys.platform == "win32":
        while True:
            with suppress(PermissionError):
                msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
                return True
            if not waits:
                return False
            time.sleep(0.02)
    take = fcntl.flock if is_inherited else fcntl.lockf
    try:
        take(descriptor, fcntl.LOCK_EX | (0 if waits else fcntl.LOCK_NB))
    except (BlockingIOError, PermissionError):
        return False
    return True


def unlock(descriptor: int) -> None:
    """End a lock, which a fork would otherwise keep."""
    if sys.platform == "win32":
        msvcrt.locking(descriptor, msvcrt.LK_UNLCK, 1)
    else:
        fcntl.flock(descriptor, fcntl.LOCK_UN)


def is_private(path: Path) -> bool:
    """Return whether a file or folder is known to belong to this user, and neither the group nor others can write it."""
    if sys.platform == "win32":
        return False
    status = path.stat()
    return status.st_uid == os.getuid() and not status.st_mode & (stat.S_IWGRP | stat.S_IWOTH)


def in_order(paths: Iterable[P]) -> list[P]:
    """Sort paths as Linux does. On Windows, their own order ignores case."""
    return sorted(paths, key=lambda path: path.parts)

"""Whether code may be loaded from a place that other users of the machine can reach."""

from __future__ import annotations

import os
import stat
from pathlib import Path


def is_private(path: Path) -> bool:
    """Return whether a file or folder belongs to this user, and neither the group nor others can write it."""
    if os.name != "posix":
        return False
    status = path.stat()
    return status.st_uid == os.getuid() and not status.st_mode & (stat.S_IWGRP | stat.S_IWOTH)

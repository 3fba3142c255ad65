"""Notice the files for a restart that a power cut has damaged, before loading them fails."""

from __future__ import annotations

import zipfile
from contextlib import suppress
from pathlib import Path

from lightning_dopt.lightning import rank_zero_warn


def is_damaged(path: Path, consequence: str) -> bool:
    """Return whether a file of ``torch.save`` is cut short or fails its checksums, and say so."""
    if not path.is_file():
        return False
    with suppress(zipfile.BadZipFile, EOFError, OSError, ValueError), zipfile.ZipFile(path) as archive:
        # torch can be told to write no checksums.
        has_checksums = any(entry.CRC for entry in archive.infolist())
        if not has_checksums or archive.testzip() is None:
            return False
    rank_zero_warn(f"{path} is damaged, so {consequence}")
    return True

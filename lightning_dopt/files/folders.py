"""The files of a folder, without those that systems and editors leave there."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

from lightning_dopt.files.text import File, FileError

_LITTER = frozenset({"__macosx", "__pycache__", "@eadir", "thumbs.db", "desktop.ini", "icon\r", "lost+found"})


def is_hidden(name: str) -> bool:
    """Check for the name of a hidden file or folder, an editor's backup or lock, or litter such as ``Thumbs.db``."""
    return name.startswith((".", "~$")) or name.endswith("~") or name.lower() in _LITTER


def walk(folder: File, on_error: list[FileError] | None = None) -> Iterator[Path]:
    """Yield the files below a folder that are not hidden, in sorted order. Links are followed, but not in circles.

    Args:
        folder: Where to start; it may be hidden itself.
        on_error: A list that collects the errors of folders that cannot be listed, which are then left out.

    Raises:
        FileError: a folder cannot be listed.
    """
    return _walk(Path(folder).expanduser(), frozenset(), on_error)


def _walk(folder: Path, above: frozenset[Path], errors: list[FileError] | None) -> Iterator[Path]:
    if (real := folder.resolve()) in above:
        return
    try:
        with os.scandir(folder) as entries:
            visible = sorted((entry for entry in entries if not is_hidden(entry.name)), key=lambda entry: entry.name)
    except OSError as error:
        refusal = FileError(f"{folder}: {error.strerror}")
        if errors is None:
            raise refusal from error
        errors.append(refusal)
        return
    for entry in visible:
        if entry.is_dir():
            yield from _walk(Path(entry.path), above | {real}, errors)
        else:
            yield Path(entry.path)

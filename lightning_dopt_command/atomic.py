"""Write a file under a temporary name and then rename it, so that no reader and no crash finds half of it."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from lightning_dopt_command.system import files, held


@contextmanager
def replacing(
    path: Path, temporary: Path | None = None, rename: Callable[[Path, Path], object] | None = None
) -> Iterator[Path]:
    """Yield the name of a temporary file, which replaces ``path`` after the block. After an error it is removed.

    Args:
        path: The file to replace. Its folder must exist.
        temporary: The name to yield; by default a hidden one that no other writer has.
        rename: Gives the file its name instead of a plain rename.
    """
    temporary = temporary or path.with_name(f".{uuid.uuid4().hex}")
    try:
        yield temporary
        (rename or held.replace)(temporary, path)
    finally:
        with suppress(OSError):  # usually it is gone, and no error here may hide that of the block
            temporary.unlink()


def write(path: Path, content: bytes, *, private: bool = False, durable: bool = True) -> None:
    """Replace a file, and create its folder if that is missing.

    Args:
        path: The file.
        content: Its bytes.
        private: Whether only this user may read it.
        durable: Whether to wait for the disk. Otherwise a power cut can leave the name without contents.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    with replacing(path) as temporary:
        temporary.touch(0o600 if private else 0o666, exist_ok=False)
        temporary.write_bytes(content)
        if durable:
            files.to_disk(temporary)

"""Keep tokenized files between runs, by their content and by all else that decides their tokens.

* Only its owner can read an entry. Files below 1 MB in all, and those of a private run, are not kept by default, and are
  tokenized into ``TMPDIR``.
* An entry depends on the content of the files, the tokenizer and its template, context, columns, encoding, and the versions of
  the readers. Files may move; every start reads them once for their hash.
* A token takes 2 bytes, or 4 above 65,536 tokens in the vocabulary, and one more for chats and labeled texts.
* One process writes under a lock, and the entry appears by a rename. After a kill the next start begins again.
* Memory holds about 100 bytes for an example, and one row of a table at a time. Of a long chat, only the beginning is
  tokenized.
"""

from __future__ import annotations

import inspect
import os
import shutil
import sys
import tempfile
import warnings
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from filelock import FileLock, Timeout

from lightning_dopt import files as readers
from lightning_dopt_command.system import held

from ..._common.data_sets.cache import hash_of_file, key_of
from ..._common.errors import InputError
from . import stored
from .stored import Examples

SMALL = 1_000_000
"""Bytes of files that are tokenized within a second or two, and not worth a place in the cache."""


def default_folder() -> Path | None:
    """Create the user's cache; ``None``, with a warning, if it cannot be written."""
    folder = Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache", "lightning_dopt", "tokens")
    try:
        return created(str(folder))
    except InputError:
        warnings.warn(f"cannot write {folder}, so files are tokenized at every start: set --data.cache", stacklevel=1)
        return None


def created(path: str) -> Path:
    """Create the folder of a cache. It may be read-only if it exists.

    Raises:
        InputError: that is not possible.
    """
    folder = Path(os.path.expanduser(path))
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise InputError(f"--data.cache={path}: {error.strerror}") from error
    return folder


def key(files: Iterable[Path], options: Any, kinds: Iterable[type]) -> str:
    """Return the name of an entry.

    Args:
        files: Their content and their formats count, but not their places.
        options: JSON values.
        kinds: Classes that read and tokenize. The source of their packages counts, so no update finds stale tokens.
    """
    folders = {Path(inspect.getfile(each)).parent for each in (readers, Examples, *kinds)}
    sources = sorted(hash_of_file(source) for folder in folders for source in folder.glob("*.py"))
    contents = [[readers.suffix(file), hash_of_file(file)] for file in files]
    return key_of(contents, options, sources)


def temporary(write: Callable[[Path], None]) -> Examples:
    """Write examples that are not kept."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        write(Path(folder))
        return Examples(Path(folder))


def cached(entry: Path, write: Callable[[Path], None]) -> Examples:
    """Return the examples of an entry. One process writes it, if it is missing, while the others wait without a limit.

    The entry appears by a rename, so it is whole or absent. The system releases the lock of a process that is killed.

    Raises:
        InputError: the cache cannot be written.
    """
    try:
        if not stored.is_whole(entry):
            with _lock(entry):
                # The process that had the lock before may have written the entry.
                if not stored.is_whole(entry):
                    _write(entry, write)
    except OSError as error:
        raise InputError(
            f"{entry.parent}: {error.strerror or error}; free some space, or use a different --data.cache"
        ) from error
    return Examples(entry)


def _lock(entry: Path) -> Any:
    lock = FileLock(f"{entry}.lock")
    try:
        return lock.acquire(timeout=2)
    except Timeout:
        print(
            f"waiting for another process, which is tokenizing the same files into {entry}", file=sys.stderr, flush=True
        )
        return lock.acquire()


def _write(entry: Path, write: Callable[[Path], None]) -> None:
    for remains in (entry, *entry.parent.glob(f"{entry.name}.part*")):
        shutil.rmtree(remains, ignore_errors=True)
    # A temporary folder keeps two writers apart where locks do not work, and only its owner may read it.
    with tempfile.TemporaryDirectory(prefix=f"{entry.name}.part", dir=entry.parent, ignore_cleanup_errors=True) as part:
        write(Path(part))
        if not stored.is_whole(entry):
            held.replace(part, entry)

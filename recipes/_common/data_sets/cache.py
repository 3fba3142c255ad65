"""A folder in a cache for each shard, found by the shard's content. It has a copy if the shard is compressed."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from filelock import FileLock, Timeout

from lightning_dopt_command import atomic

from ..workers import Bar, cores, in_processes
from .formats import announce, decompress, format_of, size_of_copy

_SMALL = 1 << 22
"""So many bytes are read sooner than workers have started."""


def key_of(*values: object) -> str:
    """Return a file name that stands for JSON values."""
    return hashlib.sha256(json.dumps(values).encode()).hexdigest()[:32]


def hash_of_file(file: str | Path, prefix: bytes = b"") -> str:
    """Return the SHA-256 of a prefix and the content of a file."""
    hashed = hashlib.sha256(prefix)
    with open(file, "rb") as stream:
        while block := stream.read(1 << 20):
            hashed.update(block)
    return hashed.hexdigest()


class Entry:
    """The place of a shard in a cache. A note by its path, size and time spares later starts the hash of its content."""

    def __init__(self, file: Path, cache: Path) -> None:
        self.file = file
        self._cache = cache
        state = file.stat()
        self.note = cache / "paths" / key_of(str(file.resolve()), state.st_size, state.st_mtime_ns)

    def folder(self) -> Path:
        """Return the folder. The first call for a path reads the whole shard."""
        if not self.note.exists():
            atomic.write(self.note, hash_of_file(self.file)[:32].encode())
        return self._cache / self.note.read_text(encoding="ascii")

    def copy(self) -> Path:
        """Return the place of the copy."""
        return self.folder() / f"copy.{format_of(self.file)}"

    def work_on(self, work: Callable[[Entry, Path], None], wait: bool) -> None:
        """Call ``work`` with the shard or its copy. Without ``wait``, do nothing if another process is at it."""
        timeout = -1 if wait else 0
        self.note.parent.mkdir(parents=True, exist_ok=True)
        with suppress(Timeout), FileLock(f"{self.note}.lock", timeout):
            self.folder().mkdir(exist_ok=True)
            with FileLock(self.folder() / "lock", timeout):
                is_compressed = bool(size_of_copy(self.file))
                if is_compressed and not self.copy().exists():
                    decompress(self.file, self.copy())
                work(self, self.copy() if is_compressed else self.file)


def fill(entries: Sequence[Entry], work: Callable[[Entry, Path], None], cache: Path) -> None:
    """Work on shards with all cores, after a line about the copies that they need. Others may still be at some."""
    sizes = {entry: size for entry in entries if (size := size_of_copy(entry.file))}
    _on_each(Entry.folder, list(sizes), "looking for copies")
    if due := {entry.copy(): size for entry, size in sizes.items() if not entry.copy().exists()}:
        announce(f"A copy of {len(due):,} compressed shard(s)", sum(due.values()), cache, "--data.cache")
    # Ranks with one cache share the work: each takes the shards that no other is at.
    _on_each(partial(Entry.work_on, work=work, wait=False), entries, "indexing")


def _on_each(work: Callable[[Entry], object], entries: Sequence[Entry], title: str) -> None:
    is_small = sum(entry.file.stat().st_size for entry in entries) < _SMALL
    workers = 1 if is_small else min(cores(), len(entries))
    list(Bar(in_processes(work, entries, workers), title, len(entries), unit="shard"))

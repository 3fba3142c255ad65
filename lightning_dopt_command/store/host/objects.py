"""The objects of a host: files in the layout of a folder store, and the journal of their changes."""

from __future__ import annotations

import asyncio
import contextlib
import io
import os
import shutil
import threading
import uuid
from collections.abc import AsyncIterator, Collection
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from lightning_dopt_command import atomic, readings
from lightning_dopt_command.store import packs, series
from lightning_dopt_command.store.host import wire
from lightning_dopt_command.store.host.index import Change, Index, is_pushed
from lightning_dopt_command.store.host.journal import ChangeJournal
from lightning_dopt_command.store.log import ALIVE, RUN
from lightning_dopt_command.system import held
from lightning_dopt_command.system.files import to_disk

OBJECTS, UPLOADS = "objects", "uploads"
"""Folders within the host's."""
REWOUND = "objects.rewound"
"""The folder that is about to take the place of the objects."""
_HISTORY = ".history"
"""The file with the word of :data:`.wire.HISTORY`, once the run has been taken back."""
_PASSING = frozenset({ALIVE, readings.FOLDER})
"""Folders of objects that a run does not need after a power cut."""


def begin_history(root: Path) -> None:
    """Make all machines that have trained with the objects in a folder start again."""
    atomic.write(root / _HISTORY, uuid.uuid4().bytes[:8])


def finish_rewind(folder: Path) -> None:
    """Complete a rewind that was interrupted between its two renames."""
    if (folder / REWOUND).is_dir() and not (folder / OBJECTS).exists():
        held.replace(folder / REWOUND, folder / OBJECTS)


def runs_in(root: Path) -> list[Path]:
    """Return the folders of the runs among a host's objects, in order."""
    return [root, *sorted(path.parent for path in root.glob(f"{series.RUNS}/*/{RUN}"))]


@dataclass(frozen=True)
class Opened:
    """An object as it was when it was opened; see the headers of :mod:`.wire`."""

    file: IO[bytes]
    length: int
    tag: str
    version: int


class Objects:
    """Writes each object aside, flushes it to the disk, and renames it. Only then do clients hear of it."""

    def __init__(self, folder: Path) -> None:
        self.root = folder / OBJECTS
        self._aside = folder / UPLOADS
        shutil.rmtree(self._aside, ignore_errors=True)
        self._aside.mkdir()
        finish_rewind(folder)
        self.root.mkdir(exist_ok=True)
        self.history = "first"
        with contextlib.suppress(FileNotFoundError):
            self.history = (self.root / _HISTORY).read_bytes().hex()
        index = Index()
        for key, length in sorted(self._scan("").items()):
            index.apply(Change(0, key, length))
        self.journal = ChangeJournal(index)
        self._locked: set[str] = set()
        self._released = asyncio.Event()
        self._folders = threading.Lock()
        """Keeps one thread from removing the empty folder that another has just made."""
        self._on_disk: set[Path] = set()
        """The folders whose own names a power cut cannot take."""

    def aside(self) -> Path:
        """Return a new path for an object that is not complete yet."""
        return self._aside / uuid.uuid4().hex

    async def write(self, key: str, content: bytes, replace: bool) -> bool:
        """Write an object. Without ``replace``, return ``False`` if it exists."""
        async with self._locking([key]):
            written = await asyncio.to_thread(self._write, key, content, replace)
            if written:
                pushed = content if is_pushed(key, len(content)) else None
                self.journal.record(key, len(content), pushed)
        return written

    async def adopt(self, key: str, file: Path, length: int, replace: bool) -> bool:
        """:meth:`write` for a file that lies :meth:`aside`."""
        async with self._locking([key]):
            written = await asyncio.to_thread(self._publish, key, file, replace)
            if written:
                self.journal.record(key, length)
        return written

    async def open(self, key: str) -> Opened | None:
        """Open an object; ``None`` if there is none."""
        index = self.journal.index
        async with self._locking([key]):
            version = index.entries[key].sequence if key in index.entries else -1
            content = index.content(key)
            if content is not None:
                return Opened(io.BytesIO(content), len(content), f"{self.journal.epoch}.{version}", version)
            return await asyncio.to_thread(self._open, key, version)

    async def lengths(self, folder: str) -> dict[str, int]:
        """Return the lengths of the objects below a folder."""
        if self.journal.index.can_list(folder):
            return self.journal.index.lengths(folder)
        return await asyncio.to_thread(self._scan, folder)

    async def delete(self, keys: Collection[str]) -> None:
        """Delete those of the objects that exist."""
        deleted: list[str] = []
        async with self._locking(keys):
            try:
                await asyncio.to_thread(self._delete, keys, deleted)
            finally:
                for key in deleted:
                    self.journal.record(key, None)

    async def notice(self, folder: str) -> None:
        """Tell the clients of the files that another program has written or deleted below a folder."""
        sequence = self.journal.sequence
        found = await asyncio.to_thread(self._scan, folder)
        known = self.journal.index.lengths(folder)
        for key in found.keys() ^ known.keys():
            async with self._locking([key]):
                if self.journal.sequence != sequence:  # the difference may be a client's change
                    found = await asyncio.to_thread(self._scan, folder)
                if (key in found) != (key in self.journal.index.entries):
                    self.journal.record(key, found.get(key))

    async def pack(self) -> None:
        """Move old records into packs. The index has forgotten them long before."""
        for run in runs_in(self.root):
            for names in await asyncio.to_thread(packs.due, run):
                await asyncio.to_thread(packs.write, run, names)

    def _is_packed(self, key: str) -> bool:
        return not self.journal.index.knows(key) and bool(packs.covering(self.root / key))

    @contextlib.asynccontextmanager
    async def _locking(self, keys: Collection[str]) -> AsyncIterator[None]:
        """Let one request at a time use a key, so that the journal has the order of the disk."""
        while not self._locked.isdisjoint(keys):
            await self._released.wait()
        self._locked.update(keys)
        try:
            yield
        finally:
            self._locked.difference_update(keys)
            self._released.set()
            self._released = asyncio.Event()

    def _write(self, key: str, content: bytes, replace: bool) -> bool:
        file = self.aside()
        try:
            file.write_bytes(content)
            return self._publish(key, file, replace)
        finally:
            held.remove(file)

    def _publish(self, key: str, file: Path, replace: bool) -> bool:
        path = self.root / key
        if not replace and (path.is_file() or self._is_packed(key)):
            return False
        if ALIVE not in key.split("/"):  # a heartbeat says all by its name
            to_disk(file)
        with self._folders:
            path.parent.mkdir(parents=True, exist_ok=True)
            held.replace(file, path)
        if _PASSING.isdisjoint(Path(key).parts):
            self._flush(Path(key).parent)
        return True

    def _flush(self, folder: Path) -> None:
        """Write the names in a folder to the disk, and the folder's own name unless that is there already."""
        with contextlib.suppress(OSError):  # some file systems cannot flush a folder
            to_disk(self.root / folder)
        if folder.parts and folder not in self._on_disk:
            self._flush(folder.parent)
            self._on_disk.add(folder)

    def _open(self, key: str, version: int) -> Opened | None:
        try:
            file = held.open_to_read(self.root / key)
        except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
            packed = packs.read(self.root / key)
            return None if packed is None else Opened(io.BytesIO(packed), len(packed), "packed", version)
        status = os.fstat(file.fileno())
        return Opened(file, status.st_size, f"{status.st_ino}.{status.st_mtime_ns}", version)

    def _scan(self, folder: str) -> dict[str, int]:
        found = {}
        for inner, folders, names in os.walk(self.root / folder):
            if packs.FOLDER in folders:
                folders.remove(packs.FOLDER)
            # An earlier release has left all records as files. Those that are due for packing are not listed either.
            if os.path.basename(inner) == packs.RECORDS:
                names.sort()
                del names[1 : -packs.LOOSE - 2 * packs.IN_A_PACK]
            for path in (Path(inner, name) for name in names):
                key = path.relative_to(self.root).as_posix()
                if wire.is_key(key):
                    with contextlib.suppress(FileNotFoundError):  # deleted meanwhile
                        found[key] = path.stat().st_size
        return found

    def _delete(self, keys: Collection[str], deleted: list[str]) -> None:
        for key in keys:
            if (self.root / key).is_file():
                held.remove(self.root / key)
                deleted.append(key)
        folders = {folder for key in deleted for folder in Path(key).parents if folder.parts}
        for folder in sorted(folders, reverse=True):  # inner ones first
            with self._folders, contextlib.suppress(OSError):  # not empty
                (self.root / folder).rmdir()
                self._on_disk.discard(folder)

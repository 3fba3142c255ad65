"""Large objects on their way to the host. Their ranges arrive in any order, and survive the loss of a connection."""

from __future__ import annotations

import asyncio
import errno
import os
import shutil
import time
from collections.abc import AsyncIterator

from lightning_dopt_command.store.host import wire
from lightning_dopt_command.store.host.objects import Objects
from lightning_dopt_command.store.host.ranges import Ranges
from lightning_dopt_command.system import held

UNFINISHED = 1024
"""Uploads that the host keeps at once."""
FINISHED = 1024
"""Uploads of which the host remembers the result, for a client that has lost the answer."""
GAPS = 1024
"""Separate ranges of one upload."""
KEPT_SECONDS = 900.0
"""Time for which an upload may rest."""
GATHER_SECONDS = 0.1
"""Time of an upload that a link which falls silent may cost."""


class Upload:
    """One object that becomes visible when its last byte has arrived."""

    def __init__(self, objects: Objects, key: str, length: int, replace: bool) -> None:
        self.target = key, length, replace
        self.arrived = Ranges()
        self.written: bool | None = None
        """The result of the put or create; ``None`` until then."""
        self.used = time.monotonic()
        self.lock = asyncio.Lock()
        self._objects = objects
        self._file = objects.aside()

    async def receive(self, start: int, blocks: AsyncIterator[bytes]) -> None:
        """Store a range as it arrives. Blocks that follow each other closely go to the disk's thread together."""
        gathered = b""
        due = time.monotonic() + GATHER_SECONDS
        try:
            async for block in blocks:
                gathered += block
                if len(gathered) >= wire.BLOCK or time.monotonic() >= due:
                    data, gathered = gathered, b""
                    await self.add(start, data)
                    start += len(data)
                    due = time.monotonic() + GATHER_SECONDS
        finally:
            # After a lost connection, the client continues behind these bytes.
            if gathered:
                await self.add(start, gathered)

    async def add(self, start: int, data: bytes) -> None:
        """Store a range, and write the object if it is complete.

        Raises:
            OSError: the disk fails, or the upload has too many gaps. It starts again.
        """
        key, length, replace = self.target
        async with self.lock:
            self.used = time.monotonic()
            if self.written is not None:
                return
            try:
                if len(self.arrived.ranges) > GAPS:
                    raise OSError(errno.EINVAL, "the upload has too many gaps")
                await asyncio.to_thread(self._write, start, data)
                self.arrived.add(start, start + len(data))
                if self.arrived.count == length:
                    self.written = await self._objects.adopt(key, self._file, length, replace)
                    self.discard()
            except OSError:
                self.discard()
                raise

    def discard(self) -> None:
        """Delete the bytes that have arrived."""
        self.arrived = Ranges()
        held.remove(self._file)

    def _write(self, start: int, data: bytes) -> None:
        with self._file.open("r+b" if self.arrived.count else "wb") as file:
            file.seek(start)
            file.write(data)


class Uploads:
    """The uploads of all clients, by their random names."""

    def __init__(self, objects: Objects) -> None:
        self._objects = objects
        self._uploads: dict[str, Upload] = {}

    def find(self, name: str) -> Upload | None:
        """Return an upload; ``None`` if the host does not know it."""
        return self._uploads.get(name)

    def begin(self, name: str, key: str, length: int, replace: bool) -> Upload:
        """Return a new upload.

        Raises:
            OSError: the disk has no room for it, or too many are unfinished.
        """
        if sum(upload.written is None for upload in self._uploads.values()) >= UNFINISHED:
            raise OSError(errno.EBUSY, "too many uploads are unfinished")
        if shutil.disk_usage(self._objects.root).free < length:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self._uploads[name] = Upload(self._objects, key, length, replace)
        return self._uploads[name]

    def expire(self) -> None:
        """Forget the uploads that have rested for too long, and the oldest results."""
        finished = [name for name, upload in self._uploads.items() if upload.written is not None]
        for name in finished[:-FINISHED]:
            del self._uploads[name]
        for name, upload in list(self._uploads.items()):
            if time.monotonic() - upload.used > KEPT_SECONDS and not upload.lock.locked():
                self._uploads.pop(name).discard()

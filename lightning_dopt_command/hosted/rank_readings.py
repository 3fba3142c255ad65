"""The readings of a machine with fixed ranks, on their way to the host, and the requests of ``dopt stop``."""

from __future__ import annotations

import asyncio
import itertools
import time
from contextlib import suppress
from dataclasses import replace

from lightning_dopt_command import atomic, readings
from lightning_dopt_command.hosted.folder import Folder
from lightning_dopt_command.relay import layout
from lightning_dopt_command.relay.tasks import is_set_within
from lightning_dopt_command.store import log, places


class RankReadings:
    """Keeps the readings that the first rank hands in, and writes them to the host's store."""

    def __init__(self, place: places.RunPlace, folder: Folder) -> None:
        self._folder = folder
        self._store = place.open()
        self.last: readings.Reading | None = None
        self._taken_at = 0.0
        self._fit = 0
        self._numbers = itertools.count()
        self._kept: dict[int, readings.Reading] = {}
        self._unwritten: dict[str, readings.Reading | None] = {}
        """The readings to write by their keys, and ``None`` for those to delete."""
        self._has_news = asyncio.Event()
        self.is_stopped = False

    @property
    def is_written(self) -> bool:
        """Whether the host has all readings."""
        return not self._unwritten

    def take(self, reading: readings.Reading, fit: int) -> None:
        """Note the present reading. The first and the last of a fit are written at once."""
        is_first = self.last is None or self.last.start != reading.start
        self.last = replace(reading, machine=self._folder.name)
        self._taken_at = time.monotonic()
        self._fit = fit
        if is_first:
            self._kept = {}
            (self._folder.path / layout.RANKS / readings.FILE).unlink(missing_ok=True)
        if is_first or reading.state != readings.TRAINING:
            self._keep(self.last)

    async def keep_taking(self) -> None:
        """Keep a reading every few seconds, also during an outage."""
        while True:
            await asyncio.sleep(readings.EVERY)
            if self.last is not None and self.last.state == readings.TRAINING:
                # While the ranks wait, their speed must fall.
                idle = time.monotonic() - self._taken_at
                self._keep(replace(self.last, idle=idle, seconds=self.last.seconds + idle))

    async def keep_writing(self) -> None:
        """Write the readings, and look for a request to stop. What fails is tried again."""
        async with self._store:
            await self._has_news.wait()
            while True:
                self._has_news.clear()
                with suppress(OSError):
                    await self._write()
                await self.look_for_stop()
                await is_set_within(self._has_news, 1.0)

    async def look_for_stop(self) -> None:
        """Bring :attr:`is_stopped` up to date, if the host answers."""
        with suppress(OSError):
            self.is_stopped = bool(await self._store.keys(log.STOP))

    async def has_rounds(self) -> bool:
        """Return whether the host has a run that machines join and leave, as that of ``slow_link``."""
        with suppress(OSError):
            return await self._store.get(log.MODEL) is not None
        return False

    def _keep(self, reading: readings.Reading) -> None:
        folder = f"{layout.RANKS}/{self._fit}/{reading.start}"
        number = next(self._numbers)
        self._kept[number] = self._unwritten[f"{folder}/{number:010}"] = replace(reading, time=time.time())
        before = set(self._kept)
        readings.thin(self._kept)
        for dropped in before - self._kept.keys():
            self._unwritten[f"{folder}/{dropped:010}"] = None
        self._has_news.set()
        if reading.state != readings.TRAINING:
            lines = b"".join(each.encoded + b"\n" for each in self._kept.values())
            with suppress(OSError):  # the next checkpoint reports a full disk
                atomic.write(self._folder.path / layout.RANKS / readings.FILE, lines, durable=False)

    async def _write(self) -> None:
        if not self._unwritten:
            return
        ahead = (await self._store.clock() or time.time()) - time.time()
        for key, reading in list(self._unwritten.items()):
            if reading is None:
                await self._store.delete([key])
            else:
                await self._store.put(key, replace(reading, time=reading.time + ahead).encoded)
            if self._unwritten[key] is reading:
                del self._unwritten[key]

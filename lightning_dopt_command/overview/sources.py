"""Where the readings of a run are: in its store, or in a file beside the logs of rank 0."""

from __future__ import annotations

import os
import re
import shutil
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from lightning_dopt_command import readings
from lightning_dopt_command.errors import RefusalError
from lightning_dopt_command.overview.facts import Overview, overview_of
from lightning_dopt_command.overview.ranks import RankedRun
from lightning_dopt_command.store import client, log, places, series, status, stores
from lightning_dopt_command.store.host import locks

RUN_HELP = f"a folder with logs of `dopt fit`, such as runs/llm_finetune; {status.RUN_HELP}"
_KEY = re.compile(r"[\w-]+/\d+")
"""Other names are those of half-written files."""
_LEAST_ROOM = 1 << 20
"""Bytes below which a disk counts as full."""
_DEPTH = 4
"""Levels of folders in which logs are looked for."""


class Logs(stores.Closing):
    """The newest run with fixed ranks below a folder."""

    def __init__(self, folder: str) -> None:
        self.folder = Path(folder).expanduser()
        self.runs = 0
        """The number of runs in the folder."""
        self.versions: list[Path] = []
        """The folders of the run that was read last, one for each of its starts."""

    def find(self, name: str) -> list[Path]:
        """Return the files with a name."""
        if not os.path.isdir(self.folder):
            return []
        return [file for depth in range(_DEPTH) for file in self.folder.glob("*/" * depth + name)]

    @property
    def has_metrics(self) -> bool:
        """Whether a logger of Lightning has written into the folder."""
        return bool(self.find("metrics.csv") or self.find("events.out.tfevents.*"))

    async def read(self) -> Overview:
        """Return the present overview, as :meth:`Stored.read` does."""
        return self.overview()

    def overview(self) -> Overview:
        """Return the present overview."""
        files = {file: list(map(readings.parsed, file.read_bytes().splitlines())) for file in self.find(readings.FILE)}
        found = [(file.parent, reading) for file, lines in files.items() for reading in lines if reading is not None]
        damaged = sum(map(len, files.values())) - len(found)
        if not found:
            return _noting(damaged, overview_of(str(self.folder), [], time.time()))
        folder, newest = max(found, key=lambda pair: pair[1].time)
        self.versions = sorted({version for version, reading in found if reading.run == newest.run})
        own = [reading for _, reading in found if reading.run == newest.run]
        overview = overview_of(str(folder), own, time.time(), in_lockstep=True)
        self.runs = len({reading.run for _, reading in found})
        if self.runs > 1:
            overview.notes.append(f"This is the newest of {self.runs} runs in {self.folder}.")
        return _noting(damaged, overview)


class Stored(stores.Closing):
    """A hosted run, or one at a bucket. Each reading is downloaded once."""

    def __init__(self, address: str, options: Mapping[str, Any] | None = None) -> None:
        self._address = address
        self._options = options
        address, self._selected = series.split(address)
        self.name = address if os.path.isdir(address) else places.locate(address).url
        """Never the invitation."""
        self._connection: tuple[client.Client, dict[str, Any]] | None = None
        self._readings: dict[str, readings.Reading | None] = {}
        """By key; ``None`` for damaged ones."""
        self._ranked = RankedRun(self._address)

    async def connect(self) -> tuple[client.Client, dict[str, Any]]:
        """Return the client and the run's manifest.

        Raises:
            ValueError: there is no run, or the secret does not fit it.
            OSError: the store cannot be reached.
        """
        if self._connection is None:
            self._connection = await status.connect(self._address, self._options)
        return self._connection

    async def read(self) -> Overview:
        """Return the present overview; see :meth:`connect` for the errors."""
        if self._connection is None and (own := await self._own_last_report()) is not None:
            return own
        if self._connection is None and (ranked := await self._ranked.read(self.name)) is not None:
            return ranked
        try:
            reader, _ = await self.connect()
        except status.NoRunError:
            if not places.is_hosted(self._address) or self._selected not in (None, 1):
                raise
            note = "Training has not started yet; the command may be loading, or waiting for --machines."
            if locks.has_stopped(Path(self._address).expanduser()):
                note = "The host has ended before training began; its output says why."
            return Overview(self.name, notes=[note])
        runs = await series.count(reader)
        if self._selected is None and runs > series.number_of(reader.store):  # the next fit has begun
            await self.close()
            self._readings = {}
            reader, _ = await self.connect()
        now = await reader.store.clock() or time.time()
        names = set(filter(_KEY.fullmatch, await reader.names(readings.FOLDER)))

        async def download(name: str) -> None:
            try:
                content = await reader.read(f"{readings.FOLDER}/{name}")
            except client.DamagedError:
                content = b""
            if content is not None:  # else its machine has just dropped it
                self._readings[name] = readings.parsed(content)

        self._readings = {name: reading for name, reading in self._readings.items() if name in names}
        await client.each(download, names - self._readings.keys(), 16)
        found = [reading for _, reading in sorted(self._readings.items()) if reading is not None]
        overview = overview_of(self.name, found, now)
        if not found and (records := await status.summary(reader, rounds=1)) is not None:
            overview = replace(overview, step=records.head.reached, last_step=records.last_step)
        if self._is_disk_full(reader):
            overview.notes.append("The host's disk is full. Machines train alone, and cannot report until it has room.")
        if runs > 1:
            overview.notes.append(f"This is run {series.number_of(reader.store)} of {runs}.")
        return _noting(len(self._readings) - len(found), overview)

    def _is_disk_full(self, reader: client.Client) -> bool:
        objects = Path(self.name, places.OBJECTS).expanduser()
        if os.path.isdir(objects):
            return shutil.disk_usage(objects).free < _LEAST_ROOM
        return reader.store.is_full()

    async def records(self, rounds: int) -> status.Summary | None:
        """Return what the records of the last rounds say, if :meth:`read` has reached the run."""
        if self._connection is None:
            return None
        reader, _ = self._connection
        return await status.summary(reader, rounds)

    async def _own_last_report(self) -> Overview | None:
        """Return how the machine with this folder has ended, if the host is gone. That is usual after a run."""
        copy = places.own_copy(self._address)
        if copy is None or not (copy / readings.FOLDER).is_dir():
            return None
        has_trained_since = (copy / "rounds").stat().st_mtime > (copy / readings.FOLDER).stat().st_mtime
        if has_trained_since:
            return None
        away = await status.why_away(self._address, self._options)
        if not away:
            return None
        async with Stored(str(copy)) as source:
            own = await source.read()
        note = f"{away}, so this is only this machine's last report. `dopt export {self.name} FOLDER` writes its model."
        machines = [replace(machine, share=None) for machine in own.machines]
        return replace(own, name=self.name, machines=machines, notes=[note], is_own_copy=True)

    async def close(self) -> None:
        """Release the connections."""
        await self._ranked.close()
        connection, self._connection = self._connection, None
        if connection is not None:
            reader, _ = connection
            await reader.store.close()


def is_stored(address: str) -> bool:
    """Return whether a user means a hosted run, a bucket or a shared folder."""
    if "://" in address or places.is_hosted(address):
        return True
    folder = Path(address).expanduser()
    return os.path.isfile(folder / log.RUN) and os.path.isdir(folder / "sites")  # other tools write a run.json too


def source_of(address: str, options: Mapping[str, Any] | None = None) -> Logs | Stored:
    """Return the source of the run that a user means.

    Raises:
        ValueError: the address is not valid, or it has only logs without readings.
    """
    if is_stored(address):
        return Stored(address, options)
    logs = Logs(address)
    if logs.find(readings.FILE):
        return logs
    if logs.has_metrics:
        raise RefusalError(
            f"{address}: has logs, which `dopt report` reads, but no {readings.FILE}; "
            "pass the --dir of a hosted run, train with `dopt fit`, or add the callback lightning_dopt.callbacks.RunStatus"
        )
    return Stored(address, options)


def _noting(damaged: int, overview: Overview) -> Overview:
    if damaged:
        overview.notes.append(f"Damaged readings are left out: {damaged}.")
    return overview

"""``dopt status``, ``dopt watch`` and ``dopt stop`` for a hosted run with fixed ranks, which has readings but no rounds."""

from __future__ import annotations

import asyncio
import os
import re
import secrets
import time
from dataclasses import replace
from pathlib import Path

from lightning_dopt_command import readings
from lightning_dopt_command.errors import RefusalError
from lightning_dopt_command.overview.facts import Overview, overview_of
from lightning_dopt_command.relay import layout
from lightning_dopt_command.store import client, log, places, series, stores

_KEY = re.compile(rf"{layout.RANKS}/(\d+)/[\w-]+/\d+")
_ANSWER_SECONDS = 5.0


class RankedRun(stores.Closing):
    """The run at the address of a host, in case that it has fixed ranks. Each reading is downloaded once."""

    def __init__(self, address: str) -> None:
        self._address, self._fit = series.split(address)
        self._store: stores.Store | None = None
        if places.is_hosted(self._address):
            place = places.locate(self._address)
            if place.invitation is not None or os.path.isdir(place.url):
                self._store = place.open()
        self._contents: dict[str, bytes] = {}

    async def read(self, name: str) -> Overview | None:
        """Return the present overview; ``None`` if there is no such run, as far as is known."""
        store = self._store
        if store is None:
            return None
        fits = await _fits_by_key(store)
        if fits is None:
            return self._own_last_report(name)
        if not fits:
            return None
        latest = max(fits.values())
        fit = self._fit or latest
        if fit > latest:
            raise RefusalError(f"--run {fit}: the latest run at {name} is run {latest}")
        keys = {key for key in fits if fits[key] == fit}

        async def download(key: str) -> None:
            self._contents[key] = await store.get(key) or b""

        await client.each(download, keys - self._contents.keys(), 16)
        self._contents = {key: self._contents[key] for key in sorted(keys)}
        found = list(filter(None, map(readings.parsed, self._contents.values())))  # one may just have been dropped
        overview = overview_of(name, found, await store.clock() or time.time(), in_lockstep=True)
        if found:
            first = max(found, key=lambda reading: reading.time).run
            overview.notes.append(f"The machines are fixed ranks. The first, {first}, has the checkpoint to export.")
        if latest > 1:
            overview.notes.append(f"This is run {fit} of {latest}.")
        return overview

    def _own_last_report(self, name: str) -> Overview | None:
        file = Path(os.path.expanduser(self._address), layout.RANKS, readings.FILE)
        if not os.path.isfile(file):
            return None
        found = filter(None, map(readings.parsed, file.read_bytes().splitlines()))
        own = overview_of(name, found, time.time(), in_lockstep=True)
        machines = [replace(machine, share=None) for machine in own.machines]
        note = "The host is unreachable, so this is only this machine's last report."
        return replace(own, machines=machines, notes=[note], is_own_copy=True)

    async def stop(self, undo: bool) -> str | None:
        """Ask the machines to stop, or withdraw that. Return a line for the user; ``None`` if there is no such run."""
        store = self._store
        if store is None or not await _fits_by_key(store):
            return None
        if undo:
            await store.delete(await store.keys(log.STOP))
            return f"{store.url}: the run continues when its machines start"
        await store.put(f"{log.STOP}/{secrets.token_hex(4)}", b"{}")
        return f"{store.url}: all machines save and stop after the same step; --undo lets the run continue"

    async def close(self) -> None:
        """Release the connections."""
        if self._store is not None:
            await self._store.close()


async def _fits_by_key(store: stores.Store) -> dict[str, int] | None:
    """Return the fit of each reading; ``None`` if the host does not answer."""
    try:
        keys = await asyncio.wait_for(store.keys(layout.RANKS), _ANSWER_SECONDS)
        if keys and await store.get(log.MODEL) is not None:  # a run with rounds has taken the folder over
            return {}
    except (asyncio.TimeoutError, OSError):
        return None
    return {found[0]: int(found[1]) for found in map(_KEY.fullmatch, keys) if found}

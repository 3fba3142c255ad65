"""A host tells the other machines that its command has ended, so that none waits for a run that will never begin."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from lightning_dopt_command.hosted.folder import Folder
from lightning_dopt_command.hosted.launcher import Launcher
from lightning_dopt_command.store import places, stores
from lightning_dopt_command.system import held

KEY = "command-ended"
"""The object with the number of fits that the host's command has had."""
_LOOK_SECONDS = 0.2
_ANSWER_SECONDS = 5.0


def withdraw(folder: Folder) -> None:
    """Remove the note of an earlier command, before the host serves."""
    held.remove(folder.path / places.OBJECTS / KEY)


async def announce(place: places.RunPlace, fits: int) -> None:
    """Say that the host's command has ended after so many fits."""
    async with place.open() as store:
        with suppress(OSError):  # a full disk must not hide the command's status
            await store.put(KEY, b"%d" % fits)


async def follow(presence: stores.Store, folder: Folder, launcher: Launcher) -> None:
    """Keep a finished host serving while this machine needs it, and end a command that then waits for another run.

    Args:
        presence: The connection by which the host knows of this machine before, between and after its fits.
        folder: This machine's folder.
        launcher: Runs the command.
    """
    fits = None
    while True:
        await asyncio.sleep(_LOOK_SECONDS)
        fits = await _fits_of_host(presence, fits)
        if fits is None:
            continue
        own = folder.progress()
        if own.fits < fits or own.stage == "training":
            continue
        await presence.close()
        while folder.progress().stage != "starting" and folder.progress().fits == own.fits:
            await asyncio.sleep(_LOOK_SECONDS)
        # The host may have been started again meanwhile.
        fits = await _fits_of_host(presence, fits)
        own = folder.progress()
        if fits is not None and own.fits >= fits and own.stage == "starting":
            launcher.give_up(
                f"the host's command has ended before fit {fits + 1}, which this machine waits for; "
                "see the host's output, and start both again"
            )
            return


async def _fits_of_host(store: stores.Store, known: int | None) -> int | None:
    """Return the fits of the host's command if it has ended, or what was ``known`` if the host does not answer."""
    try:
        note = await asyncio.wait_for(store.get(KEY), _ANSWER_SECONDS)
    except (asyncio.TimeoutError, OSError):
        return known
    if note is None:
        return None
    return int(note)

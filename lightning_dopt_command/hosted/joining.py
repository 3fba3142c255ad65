"""``dopt join``: check the host, then train."""

from __future__ import annotations

import asyncio
import os
import time
from contextlib import suppress
from dataclasses import replace

from lightning_dopt_command.errors import RefusalError
from lightning_dopt_command.hosted import door, host_end
from lightning_dopt_command.hosted.child import TICK
from lightning_dopt_command.hosted.folder import Folder
from lightning_dopt_command.hosted.launcher import Launcher
from lightning_dopt_command.hosted.options import JoinOptions
from lightning_dopt_command.relay.uplink import Uplink
from lightning_dopt_command.store import client, log, places, seeds, stores
from lightning_dopt_command.store.host import invitation
from lightning_dopt_command.system import terminal

PATIENCE = 3.0
"""Seconds for which a host may be unreachable without a line: it may just be starting."""
REMIND_SECONDS = 60.0
GOODBYE_SECONDS = 5.0


def find_run(options: JoinOptions) -> places.RunPlace:
    """Return the place of the run that the user names.

    Raises:
        ValueError: there is no valid invitation or address.
    """
    text = options.run or os.environ.get(invitation.VARIABLE)
    if not text:
        raise RefusalError(
            f"needs the invitation that `dopt host` prints; pass it directly or as a file, or set {invitation.VARIABLE}"
        )
    place = places.locate(text)
    if place.invitation is not None:
        if options.address is None:
            return place
        try:
            return places.RunPlace.of(place.invitation.at(options.address))
        except RefusalError as error:
            raise RefusalError(f"--address {options.address}: {error}") from None
    if options.address is not None:
        raise RefusalError("--address only works together with an invitation")
    if "://" in place.url:
        return place
    if not os.path.isdir(os.path.expanduser(place.url)):  # or a mistyped file name would begin a run of its own
        raise RefusalError(f"{text} is not an invitation, a file that contains one, or an existing folder")
    if places.is_hosted(text):
        raise RefusalError(f"{text} is the folder of a machine; join with the file `invitation` in the host's folder")
    return replace(place, url=os.path.abspath(os.path.expanduser(place.url)))


async def join(place: places.RunPlace, folder: Folder, launcher: Launcher) -> int:
    """Run the command as a machine of the run at a place, and return its exit status.

    Raises:
        RefusedError: the host has another certificate, or does not accept the invitation.
    """
    if place.invitation is None:
        seeds.write(folder.path, await _seed_without_host(place, folder))
        folder.remember(place, hosts=False)
        return await launcher.train(place)
    async with launcher.connected(place) as uplink:
        while True:
            with client.running(_enter(place, uplink, folder, launcher), launcher.stopped.wait()) as (checked, stopped):
                await asyncio.wait([checked, stopped], return_when=asyncio.FIRST_COMPLETED)
                if not checked.done():
                    return launcher.signal_status
            status = await _train(place, folder, launcher, is_reached=checked.result())
            # A command that has begun without the host may learn only later that its name is taken.
            if launcher.stopped.is_set() or not launcher.has_taken_name:
                break
    await asyncio.gather(_say_goodbye(place, folder.name), _say_goodbye(place, folder.starting_name))
    return status


async def _seed_without_host(place: places.RunPlace, folder: Folder) -> int:
    """Return the seed of the run at a bucket or in a shared folder. Machines that start together agree on it."""
    source = place.url.rstrip("/")
    if os.path.isdir(place.url):
        source = os.path.basename(os.path.realpath(place.url))  # machines may mount it at different paths
        with suppress(OSError, ValueError):  # the command names the problem, and may set the secret itself
            run = await log.open_run(client.Client(place.open(), 0.0, print), os.environ.get(log.SECRET))
            return seeds.draw(source) if run is None else int(run.get("seed") or seeds.UNSTORED)
    has_been_here = folder.earlier is not None and folder.earlier.store == place.url
    return seeds.read(folder.path) if has_been_here else seeds.draw(source)


async def _train(place: places.RunPlace, folder: Folder, launcher: Launcher, is_reached: bool) -> int:
    folder.remember(place, hosts=False)
    # A command takes long to reach each of its fits. A host that finishes meanwhile must know of this machine, and wait.
    async with place.open(name=folder.starting_name) as presence:
        if is_reached:
            await _problem(presence)
            launcher.say(f"reached {place.url}; this machine is {folder.name}")
        with client.running(host_end.follow(presence, folder, launcher)):
            return await launcher.train(place)


async def _enter(place: places.RunPlace, uplink: Uplink, folder: Folder, launcher: Launcher) -> bool:
    """Return true when the host has accepted this machine's name and release, or false to begin without the host."""
    async with place.open() as store:
        while await _await_host(store, folder, launcher, may_give_up=_has_own_copy(place, folder)):
            if launcher.has_taken_name:
                door.take_other_name(uplink, folder, launcher.say)
            if uplink.is_connected or uplink.has_old_host:
                door.check_release(uplink)
                seeds.write(folder.path, uplink.view.seed)
                return True
            await asyncio.sleep(TICK)
    return False


def _has_own_copy(place: places.RunPlace, folder: Folder) -> bool:
    """Return whether this machine has a copy of the run of this very host, whatever address that has now."""
    if places.own_copy(folder.path) is None or place.invitation is None:
        return False
    earlier = places.locate(str(folder.path)).invitation
    return earlier is not None and earlier.fingerprint == place.invitation.fingerprint


async def _await_host(store: stores.Store, folder: Folder, launcher: Launcher, may_give_up: bool) -> bool:
    """Wait for the host, and return whether it has answered."""
    began = time.monotonic()
    due = PATIENCE
    while (problem := await _problem(store)) is not None:
        waited = time.monotonic() - began
        if waited >= due:
            launcher.say(problem)
            launcher.say(f"still trying after {waited:.0f} s; to try a different address, pass --address HOST:PORT")
            if places.own_copy(folder.path) is not None:
                typed = terminal.quote(str(folder.typed))
                launcher.say(
                    f"if the host is lost for good, `dopt host --dir {typed} -- ...` continues from this machine's own copy"
                )
            if may_give_up:
                launcher.say("the command starts from this machine's own copy, and trains alone until the host answers")
                return False
            due = waited + REMIND_SECONDS
        await asyncio.sleep(min(0.2 + waited / 4, 5.0))
    return True


async def _problem(store: stores.Store) -> str | None:
    """Ask the host once, and return why it does not answer."""
    try:
        await store.get(log.RUN)
    except stores.RefusedError:
        raise
    except OSError as error:
        return str(error)
    return None


async def _say_goodbye(place: places.RunPlace, name: str) -> None:
    """Tell the host that it need not wait for this machine, however the command has ended."""
    async with place.open(name=name) as store:
        with suppress(asyncio.TimeoutError, OSError):  # then the host stops waiting by itself
            await asyncio.wait_for(store.get(log.RUN), GOODBYE_SECONDS)

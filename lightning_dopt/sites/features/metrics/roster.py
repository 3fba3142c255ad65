"""The machines that validate in a run: their data, and whether they are alive."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Any, TypeVar

from lightning_dopt.sites.heartbeats import Heartbeats
from lightning_dopt.sites.joining import RunEntry, WaitReminder
from lightning_dopt.sites.tasks import Tasks
from lightning_dopt_command.store.client import now
from lightning_dopt_command.store.log import to_json
from lightning_dopt_command.store.stores import BucketStore

T = TypeVar("T")

ALIVE = "metrics/alive"
ENDING = 10**11
"""The position of a machine that has taken its last step."""
ENDED = ENDING + 1
"""That of a machine after its fit."""
BEAT_SECONDS, BUCKET_BEAT_SECONDS = 4.0, 30.0
MISSED_BEATS = 5
"""A machine counts as gone after so many. A full link delays some."""
POLL_SECONDS = 0.25
_OWN_NAME = re.compile(r"[0-9a-z/]+(\.\d+)?")


@dataclass(frozen=True)
class Profile:
    """A machine's description of itself."""

    name: str
    data: str
    """Hash of its validation data; empty if it has none."""


class Roster:
    """Announces this machine, and follows the others.

    Args:
        entry: This machine's entry into the run.
    """

    def __init__(self, entry: RunEntry) -> None:
        self.entry = entry
        self.client = entry.client
        self.number = entry.number
        self.tasks = Tasks()
        self._interval = BUCKET_BEAT_SECONDS if isinstance(self.client.store, BucketStore) else BEAT_SECONDS
        self._heartbeats = Heartbeats(self.client, f"{entry.number}-{entry.token}", ALIVE)
        self.move_to("metrics")

    def move_to(self, folder: str) -> None:
        """Keep profiles and sums in this folder from now on, and forget the profiles so far."""
        self.folder = folder
        self.profiles: dict[int, Profile] = {}
        """The profiles of all machines, also of those that have left. One may come later than its machine's heartbeats."""
        self.others: set[int] = set()
        """All other machines that have been seen."""
        self._read: set[str] = set()

    async def names(self, folder: str) -> list[str]:
        """List a folder of the store, without files that are still being written."""
        return list(filter(_OWN_NAME.fullmatch, await self.client.names(folder)))

    async def beat(self, position: Callable[[], int], is_awaited: Callable[[], bool] = lambda: True) -> None:
        """Show that this machine is alive, for as long as the others should wait for it. Never returns.

        Args:
            position: Returns the lowest number that a validation of this machine can still have.
            is_awaited: Returns whether the others should wait for it.
        """
        await self._heartbeats.beat(step=position, interval=lambda: self._interval, wanted=is_awaited)

    async def announce(self, profile: Profile) -> None:
        """Replace this machine's earlier profile. One without data has another key, since the others read each key once."""
        self.profiles[self.number] = profile
        folder = f"{self.folder}/machines/{self.number}"
        await self.client.delete([f"{folder}/{name}" for name in await self.names(folder)])
        await self.client.write(f"{folder}/{self.entry.token}.{bool(profile.data):d}", to_json(asdict(profile)))

    async def look(self) -> None:
        """Update :attr:`profiles` and :attr:`living`."""
        await self._heartbeats.look()
        for name in await self.names(f"{self.folder}/machines"):
            number = int(name.partition("/")[0])
            if name in self._read or number == self.number:
                continue
            content = await self.client.read(f"{self.folder}/machines/{name}")
            if content is not None:
                given = json.loads(content)
                self.profiles[number] = Profile(given["name"], given["data"])
                self.others.add(number)
                self._read.add(name)
        self.others |= self.living

    @property
    def living(self) -> set[int]:
        """The other machines that still take part."""
        return self._heartbeats.living(MISSED_BEATS * self._interval)

    def differs(self) -> str:
        """Return the name of the first living machine that validates, if its data are not this machine's."""
        first = min(
            (n for n in {self.number, *self.living} & self.profiles.keys() if self.profiles[n].data), default=None
        )
        own = self.profiles.get(self.number)
        if first is None or own is None or self.profiles[first].data == own.data:
            return ""
        return self.profiles[first].name

    def name_of(self, number: int) -> str:
        """Return a machine's name, or its number if that is not known yet."""
        if number in self.profiles:
            return self.profiles[number].name
        return str(number)

    async def wait_for(self, what: str, missing: Callable[[], Awaitable[set[int]]], until: int = ENDING) -> None:
        """Wait until no living machine up to a position is ``missing``, or for the run's timeout."""
        reminder = WaitReminder(self.client.warn)
        while True:
            # A machine writes before it leaves, so this order misses none of its objects.
            await self.look()
            awaited = self._heartbeats.living(MISSED_BEATS * self._interval, until) & await missing()
            if not awaited or reminder.waited >= self.client.timeout:
                return
            reminder.remind(f"{what} of machine {self.name_of(min(awaited))}")
            await self.client.store.changed(min(0.02 + reminder.waited / 4, 1.0))

    async def attempt(self, work: Coroutine[Any, Any, T], seconds: float, silence: float = 0.0) -> T | None:
        """Return the result of work at the store, or ``None`` if it takes too long. It then continues in the background.

        Args:
            work: The work.
            seconds: The longest wait.
            silence: The seconds for which the store may be unreachable.
        """
        task = self.tasks.spawn(work)
        deadline = now() + seconds
        while not task.done():
            is_unreachable = self.client.is_cut_off and self.client.silence() >= silence
            if is_unreachable or now() >= deadline:
                return None
            await asyncio.wait([task], timeout=POLL_SECONDS)
        self.tasks.raise_errors()
        return task.result()

    async def leave(self, seconds: float) -> None:
        """End the work in the background, and tell the others not to wait, if the store answers within so many seconds.

        With 0 seconds the last heartbeat stays.
        """
        self.tasks.cancel()
        if seconds:
            with suppress(OSError):  # it must not hide the error that has ended the fit
                await self.attempt(self._heartbeats.withdraw(), seconds)

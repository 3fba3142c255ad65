"""Heartbeats tell which sites have died, and how far the others are. Only the speed of a run depends on them."""

from __future__ import annotations

import asyncio
import math
import re
from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass
from itertools import count

from lightning_dopt_command.store.client import Client, now
from lightning_dopt_command.store.log import ALIVE, SITE, number_of

SILENCE = 2.0
"""Intervals without a new heartbeat after which a site counts as dead."""
BEHIND_SILENCE = 10.0
"""Fewest seconds of silence after which a site no longer counts as behind. Its link is full while it catches up."""
_BEHIND, _ASKS = ".behind", ".asks"
_NAME = re.compile(
    rf"(?P<site>{SITE.pattern})\.\d{{1,12}}\.(?P<step>\d{{1,12}})\.(?P<ms>\d{{1,12}})"
    rf"(?P<behind>{re.escape(_BEHIND)})?(?P<asks>{re.escape(_ASKS)})?"
)
"""Site, count, its step, the milliseconds until its next heartbeat, and marks. So one listing reads those of all sites."""


@dataclass(frozen=True)
class Heartbeat:
    """The last heartbeat of a site."""

    seen: float
    """When this site first listed it."""
    step: int
    interval: float
    behind: bool
    asks: bool


class Heartbeats:
    """Writes the heartbeats of a site, and lists those of the others.

    A site without a heartbeat in the store never counts as dead.

    Args:
        client: Store client of this site.
        site: The site's name in keys.
        folder: The folder of the heartbeats.
    """

    def __init__(self, client: Client, site: str, folder: str = ALIVE) -> None:
        self.client = client
        self.site = site
        self.folder = folder
        self.is_behind = False
        """Whether this site asks for longer rounds, in order to catch up."""
        self.asks = False
        """Whether this site asks for a fresh snapshot."""
        self.has_heard_others = False
        """Whether another site has written a heartbeat while this one was looking."""
        self._numbers = count()
        self._listed = 0.0
        self._names: set[str] = set()
        self._own: set[str] = set()
        self._last: dict[int, Heartbeat] = {}
        self._delays: deque[float] = deque([0.0], maxlen=64)
        """Seconds by which this site's heartbeats were late, on a full link or a busy host."""
        self._listings = 0

    async def beat(self, step: Callable[[], int], interval: Callable[[], float], wanted: Callable[[], bool]) -> None:
        """Replace this site's heartbeat in intervals, while it is ``wanted``. Never returns."""
        due = now()
        for number in self._numbers:
            seconds = interval()
            if wanted():
                # The announced interval includes this site's delays, so that others do not take it for dead.
                milliseconds = round(1000 * min(seconds + max(self._delays), 1e8))
                name = f"{self.site}.{number}.{step()}.{milliseconds}"
                if self.is_behind:
                    name += _BEHIND
                if self.asks:
                    name += _ASKS
                self._own.add(name)
                await self.client.write(f"{self.folder}/{name}", b"")
                if not self.is_behind:  # an outage or a snapshot says nothing about later heartbeats
                    self._delays.append(now() - due)
                await self.look()
                await self.withdraw(keep=name)  # after the write, so that a listing always finds one
            else:
                if self.folder == ALIVE:  # no listing follows, and old ones would show all others as dead
                    self._last.clear()
                await self.withdraw()
            due = max(due + seconds, now())
            await asyncio.sleep(due - now())

    async def withdraw(self, keep: str = "") -> None:
        """Delete this site's heartbeats, also those of its earlier starts."""
        old = self._own - {keep}
        await self.client.delete([f"{self.folder}/{name}" for name in sorted(old)])
        self._own -= old

    async def look(self) -> list[Heartbeat]:
        """List the heartbeats, and return those that other sites have written since the listing before."""
        names = await self.client.names(self.folder)
        new = []
        listed = set()
        for name in names:
            match = _NAME.fullmatch(name)
            if match is None:
                continue
            number = number_of(match["site"])
            if number == number_of(self.site):
                self._own.add(name)
                continue
            listed.add(number)
            if name not in self._names or number not in self._last:
                self._last[number] = Heartbeat(
                    now(), int(match["step"]), int(match["ms"]) / 1000, bool(match["behind"]), bool(match["asks"])
                )
                new.append(self._last[number])
        self._last = {number: last for number, last in self._last.items() if number in listed}
        self._names = set(names)
        self._listings += 1
        self._listed = now()
        # The first listing cannot tell new from old.
        if self._listings == 1:
            return []
        # A site that is behind has only just started itself.
        self.has_heard_others |= any(not beat.behind for beat in new)
        return new

    def behind(self) -> set[int]:
        """Return the living sites that were trying to catch up at the last listing."""
        return {
            number
            for number, last in self._last.items()
            if last.behind and self._listed - last.seen < max(BEHIND_SILENCE, SILENCE * last.interval)
        }

    def asking(self) -> set[int]:
        """Return those of :meth:`behind` that ask for a fresh snapshot."""
        return {number for number in self.behind() if self._last[number].asks}

    def training(self) -> set[int]:
        """Return the other sites that were alive at the last listing, and not behind."""
        alive = self.living(BEHIND_SILENCE) | (self._last.keys() - self.overdue(self._listed))
        return alive - self.behind()

    def living(self, silence: float, until: float = math.inf) -> set[int]:
        """Return the other sites with a new heartbeat within so many seconds before the last listing, up to a step."""
        return {n for n, last in self._last.items() if self._listed - last.seen < silence and last.step <= until}

    def overdue(self, at: float) -> set[int]:
        """Return the sites that are silent at a time, as far as the listings have shown.

        Delays of this site count for the others too: the store may have been slow for all.
        """
        delay = max(self._delays)
        return {n for n, last in self._last.items() if at - last.seen >= SILENCE * max(last.interval, delay)}

    async def are_dead(self, numbers: Collection[int]) -> bool:
        """Return whether all of these sites are silent, by a new listing."""
        began = now()
        if not self.overdue(began).issuperset(numbers):
            return False
        await self.look()
        return self.overdue(began).issuperset(numbers)

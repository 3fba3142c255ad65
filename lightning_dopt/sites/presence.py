"""Tell the other sites that this one is there, and that it leaves."""

from __future__ import annotations

import asyncio
from itertools import islice

from lightning_dopt_command.store import log

from . import joining
from .joining import RunEntry
from .keeping import CopyKeeper
from .patience import SilentStoreError
from .rounds import StoreRounds


class Presence:
    """The heartbeats and the goodbyes of a site.

    Args:
        entry: Its entry into the run.
        rounds: Its rounds.
    """

    _beating: asyncio.Future[None]

    def __init__(self, entry: RunEntry, rounds: StoreRounds) -> None:
        self.entry = entry
        self.rounds = rounds
        self.pace = rounds.pace
        self.history = rounds.history
        self.member = rounds.member
        self.client = rounds.client
        self.has_left = False

    def begin(self) -> None:
        """Begin to write heartbeats, and to look out for the others."""
        pace = self.pace
        self._beating = pace.tasks.spawn(pace.heartbeats.beat(pace.step, pace.beat, pace.heartbeats_wanted))
        has_rounds = self.history.head.step > self.member.start
        if not has_rounds:
            pace.keeps_up()
        pace.watch(joins=has_rounds or self.member.options.min_sites == 1)

    async def withdraw_goodbyes(self) -> None:
        """Delete the notes that this site has ended, from its earlier starts."""
        ended = set(filter(log.SITE.fullmatch, await self.client.names(log.ENDED)))
        own = {site for site in ended if log.number_of(site) == self.member.number}
        await self.client.delete([f"{log.ENDED}/{site}" for site in sorted(own)])
        self.member.ended_before = ended - own

    async def enter_late(self) -> None:
        """Wait for the store, if the site has started from this machine's own copy."""
        if self.entry.copy is not None:
            await joining.confirm(self.entry)
            await self.withdraw_goodbyes()

    async def announce_leaving(self) -> None:
        """Let no round wait for this site."""
        head = self.history.head
        if self.has_left or head.last:
            return
        self.has_left = True
        # The last pending round has this site's offer, so the next one would expect it.
        for due in islice(self.member.layout.rounds_after(head), len(self.rounds.pending) + 1):
            await self.client.write(log.at("offers", due.step, self.member.site + log.LEFT), b"{}")

    async def say_goodbye(self, keeper: CopyKeeper) -> None:
        """Announce the end, and wait for the uploads that the run still needs."""
        try:
            await self.rounds.patience.at_the_end(self._say_goodbye(keeper))
        except SilentStoreError:
            self.client.warn("has the final model, but could not report that because the store is unreachable")

    async def _say_goodbye(self, keeper: CopyKeeper) -> None:
        pace = self.pace
        # This must follow the last offer, since no round waits for a site that has left.
        await self.announce_leaving()
        pace.tasks.spawn(self.client.decide(f"{log.ENDED}/{self.member.site}", b"{}", alone=True))
        await self.rounds.snapshots.ensure()
        pace.stop_watching()
        self.rounds.sender.cancel()
        self._beating.cancel()
        await keeper.give_up_missing_constants()
        await pace.tasks.wait()
        await pace.heartbeats.withdraw()

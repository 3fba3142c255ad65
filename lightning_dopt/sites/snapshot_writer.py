"""The snapshots that one site writes: those that records order from it, and the last one if no other site does."""

from __future__ import annotations

import asyncio

from lightning_dopt_command.store.log import Record

from . import first_snapshot, snapshots
from .closing import head_starts
from .history import History
from .joining import polled
from .tasks import Tasks

LONGEST_LAST = 60.0
"""Seconds that the last snapshot of a large model may take. Otherwise its readers replay the rounds since the one before."""


class SnapshotWriter:
    """Writes snapshots of a site's anchors, and deletes what they make superfluous.

    Args:
        history: History of this site.
        tasks: Background tasks of this site.
    """

    def __init__(self, history: History, tasks: Tasks) -> None:
        self.history = history
        self.tasks = tasks
        self.member = history.member
        self.client = history.client
        self._writing: asyncio.Future[None] | None = None
        if history.first_upload is not None:
            self._writing = tasks.spawn(first_snapshot.upload(self.member, *history.first_upload))
            history.first_upload = None

    async def follow_order(self) -> None:
        """Begin to write a snapshot in the background, if the last record orders one from this site."""
        head = self.history.head
        if head.snapshot != self.member.site or (head.last and self._is_slow(head)):
            return
        is_writing = self._writing is not None and not self._writing.done()
        # A site that is still uploading a snapshot skips the next one, unless that is the last of the run.
        if head.last or not is_writing:
            self._writing = self.tasks.spawn(self._write(head.step, await self.history.blobs()))

    def _is_slow(self, head: Record) -> bool:
        """Return whether no site that could write a snapshot at the end has a fast enough link."""
        offers = [offer for offer in head.offers if head.last or offer.site == self.member.site]
        rate = max((offer.upload for offer in offers), default=0.0) or self.member.home_rate
        return self.member.is_large and self.member.layout.snapshot_bytes > LONGEST_LAST * rate

    async def _can_replay(self) -> bool:
        """Return whether the store has some snapshot, if need be once this site has completed its upload."""
        start = self.member.start
        if self._writing is not None:
            if await snapshots.exists_from(self.client, start, start):
                self._writing.cancel()
                return True
            await self._writing
        return await snapshots.exists_from(self.client, start, start)

    async def ensure(self) -> None:
        """Wait for a snapshot of the last record, and write it if no other site does in time."""
        head = self.history.head
        if self._is_slow(head) and await self._can_replay():
            return
        if self._writing is not None:
            await self._writing
            if head.snapshot == self.member.site:
                return

        async def look() -> bool | None:
            least = self.member.start if self._is_slow(head) else head.step
            if await snapshots.exists_from(self.client, self.member.start, least):
                return True
            return None

        if not await polled(self.client, look, "the last snapshot", self._seconds_for_others(head)):
            await self._write(head.step, await self.history.blobs())

    def _seconds_for_others(self, head: Record) -> float:
        """Return how long this site leaves the last snapshot of the run to those with a faster upload."""
        uploaders = [offer for offer in head.on_time.values() if offer.upload]
        if not head.last or not uploaders:
            return 0.0
        uploaders.sort(key=lambda offer: (offer.upload, offer.site), reverse=True)
        places = {offer.site: place for place, offer in enumerate(uploaders)}
        # The site that the record names gets a head start in any case.
        place = max(places.get(self.member.site, 0), 1)
        head_start = 2 * self.member.layout.snapshot_bytes / uploaders[0].upload + 5.0
        return head_start * head_starts(place)

    async def _write(self, step: int, blobs: list[snapshots.Blob]) -> None:
        await snapshots.write(self.client, step, self.member.site, blobs)
        await snapshots.sweep(self.client, self.member.start, self.member.layout, self.history.merges)

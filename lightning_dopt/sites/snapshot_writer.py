"""The snapshots that one site writes: those that records order from it, and the last one if no other site does."""

from __future__ import annotations

import asyncio

from . import snapshots
from .closing import turns
from .history import History
from .joining import polled
from .tasks import Tasks


class SnapshotWriter:
    """Writes snapshots of a site's anchors, and deletes what they make superfluous.

    Args:
        history: History of this site.
        tasks: Background tasks of this site.
    """

    def __init__(self, history: History, tasks: Tasks) -> None:
        self.history, self.tasks = history, tasks
        self.member, self.client = history.member, history.client
        self._writing: asyncio.Future[None] | None = None

    async def follow_order(self) -> None:
        """Begin to write a snapshot in the background, if the last record orders one from this site."""
        head = self.history.head
        if head.snapshot == self.member.site and (self._writing is None or self._writing.done() or head.last):
            self._writing = self.tasks.spawn(self._write(head.step, await self.history.blobs()))

    async def ensure(self) -> None:
        """Wait for a snapshot of the last record, and write it when it is this site's turn."""
        head, client, member = self.history.head, self.client, self.member
        if self._writing is not None:
            await self._writing

        async def found() -> bool | None:
            return any(step >= head.step for step, _ in await snapshots.complete(client, member.start)) or None

        rates = sorted(((offer.upload, site) for site, offer in head.on_time.items() if offer.upload), reverse=True)
        sites = [site for _, site in rates]
        place = sites.index(member.site) if member.site in sites else int(head.last and bool(sites))
        seconds = 2 * member.layout.snapshot_bytes / rates[0][0] + 5.0 if rates and head.last else 0.0
        if head.snapshot == member.site and self._writing is not None:
            return
        if not await polled(client, found, "the last snapshot", seconds * turns(max(place, 1))):
            await self._write(head.step, await self.history.blobs())

    async def _write(self, step: int, blobs: list[snapshots.Blob]) -> None:
        await snapshots.write(self.client, step, self.member.site, blobs)
        await snapshots.sweep(self.client, self.member.start, self.member.layout, self.history.merges)

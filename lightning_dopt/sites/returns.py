"""Merge the models that return from training alone with one record.

Of many differences, the best-connected sites store the sum, so that a return costs each other site one download.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from typing import IO

from lightning_dopt_command.store.client import DamagedError, each, running
from lightning_dopt_command.store.log import ALONE, Record, at, read_record

from . import averaging, differences, snapshots, trees
from .anchors import Anchor
from .fragments import FlatFragment
from .joining import WaitReminder
from .member import Member

HEAD_START = 30.0
"""Seconds, besides the transfers, that a site has for a sum before the next one computes it too."""


class Returns:
    """Downloads and merges the returning models of a record. The arguments are those of :class:`~.results.Result`."""

    def __init__(self, member: Member, record: Record, reads_only: bool) -> None:
        self.member = member
        self.client = member.client
        self.record = record
        self.reads_only = reads_only
        self._reminder: WaitReminder | None = None
        self._files: dict[int, list[tuple[IO[bytes], float]]] = {}
        """For each fragment, the files to merge with their factors."""

    async def collect(self) -> None:
        """Download what is missing."""
        missing = [number for number in range(len(self.member.layout.fragments)) if number not in self._files]
        await each(self._collect, missing, snapshots.UPLOADS)

    def merge(self, shared: Mapping[FlatFragment, Anchor]) -> None:
        """Move the anchors to the weighted mean of all models."""
        for number, anchor in enumerate(shared.values()):
            for file, factor in self._files.pop(number, ()):
                with file:
                    if self._is_difference(number):
                        differences.add(anchor, file, factor)
                    else:
                        anchor.average_with(file, factor)

    def _is_difference(self, number: int) -> bool:
        return self.record.merged[0].difference and not self.member.layout.fragments[number].buffers

    async def _collect(self, number: int) -> None:
        if not self._is_difference(number):
            self._files[number] = await self._download(differences.in_turn(self.record.merged), number)
        elif self.record.sums_returns:
            self._files[number] = [(await self._sum(number), 1.0)]
        else:
            self._files[number] = await self._download(differences.terms(self.record.merged), number)

    async def _download(self, terms: Collection[tuple[str, int, float]], number: int) -> list[tuple[IO[bytes], float]]:
        found = []
        for site, model, factor in terms:
            own = self.member.returned_models.get(model, [])
            if site == self.member.site and number < len(own):
                found.append((own[number].copy_of_file(self.client.warn), factor))
                continue
            # A model lacks the fragments that were added while its site was away.
            files = await snapshots.download(self.client, at(ALONE, model, site), only=[number])
            found += [(file, factor) for file in files if file is not None]
        return found

    async def _sum(self, number: int) -> IO[bytes]:
        """Return the sum of the differences of a fragment. If two sites store one, all read the first."""
        index = at("data", self.record.step, "returns", number)
        if not await self._exists(index):
            if self.reads_only:
                return (await self._computed(number)).file
            with running(self._wait_for(index), self._store(number, index)) as tasks:
                await next(asyncio.as_completed(tasks))
        (file,) = await snapshots.download(self.client, index)
        assert file is not None
        return file

    async def _wait_for(self, index: str) -> None:
        wait = self._reminder = self._reminder or WaitReminder(self.client.warn, 4 * HEAD_START)
        while not await self._exists(index):
            wait.remind("the mean of the returning models")
            await asyncio.sleep(min(0.1 + wait.waited / 8, 5.0))

    async def _exists(self, index: str) -> bool:
        """Look for a sum. It existed once the next round has closed, and a site that has slept must not store another."""
        is_over = await read_record(self.client, self.member.layout.round_after(self.record).step) is not None
        if await self.client.read_whole(index, expected=is_over) is not None:
            return True
        if is_over:
            raise DamagedError(f"{self.client.store.url}: {index} is missing")
        return False

    async def _store(self, number: int, index: str) -> None:
        await asyncio.sleep(self._delay(number))
        blob = await self._computed(number)
        await snapshots.write_blobs(self.client, index, f"{index}.{self.member.site}", [blob], alone=False)

    async def _computed(self, number: int) -> snapshots.Blob:
        files = await self._download(differences.terms(self.record.merged), number)
        content = await asyncio.to_thread(differences.total, self.member.layout.fragments[number], files)
        return snapshots.Blob.of(trees.stream(content), self.client.warn)

    def _delay(self, number: int) -> float:
        """Return the seconds that this site leaves to those before it. Their order rotates with the fragment."""
        offers = self.record.on_time.values()
        rates = {offer.number: offer.upload or self.member.home_rate for offer in offers}
        best = list(averaging.averagers(self.member, offers) or rates)
        first = number % len(best)
        order = list(dict.fromkeys([*best[first:], *best, *rates, self.member.number]))
        nbytes = len(differences.terms(self.record.merged)) * differences.nbytes(
            self.member.layout.fragments[number].numel
        )
        before = order[: order.index(self.member.number)]
        # Each site that takes over slows the others at a full host, so the later ones wait ever longer.
        return sum(HEAD_START + place * nbytes / rates[other] for place, other in enumerate(before, 2))

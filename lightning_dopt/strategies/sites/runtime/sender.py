"""One round of a site in the background: encode its change, upload it, and download the result."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping
from dataclasses import replace

from torch import Tensor

from . import log, snapshots, trees
from .client import each, now
from .closer import Closer, Messages
from .layout import Fragment
from .log import Offer, Record, at, read_record, to_json
from .pace import Pace
from .results import Result
from .standing import Standing


class Sender:
    """Takes the offers of a site through their rounds.

    Args:
        pace: Pace of this site, with its history and its tasks.
        standing: This site's standing, which is told of each offer.
    """

    def __init__(self, pace: Pace, standing: Standing) -> None:
        self.pace, self.standing, self.history = pace, standing, pace.history
        self.member, self.client = pace.member, pace.client
        self.payload = 0
        """Bytes of the messages that this site has encoded."""
        self._upload: asyncio.Future[None] | None = None

    async def round(self, offer: Offer, live: dict[Fragment, Tensor]) -> tuple[Record, Result | None]:
        """Upload, wait for the record, and download its result; training may continue meanwhile. Empties ``live``."""
        client, messages = self.client, Messages()
        record = await read_record(client, offer.step)
        # A late offer counts only in the next round of its fragment.
        too_old = record is not None and await read_record(client, offer.step + self.member.layout.period) is not None
        busy = self._upload is not None and not self._upload.done()  # a second upload would make both too late
        if offer.samples and (too_old or busy):
            self.standing.drop(offer.samples)
            offer = replace(offer, samples=0.0)
        if offer.samples:
            offer, messages[offer.site, offer.step] = await asyncio.to_thread(self._encode, offer, live)
        live.clear()
        self.standing.offered(offer)
        pieces = messages.get((offer.site, offer.step), {})
        self.payload += sum(map(len, pieces.values()))
        if too_old:
            assert record is not None
            return record, await self.history.result(record, messages)
        uploaded = self.pace.tasks.spawn(self._offer(offer, dict(pieces), messages))  # the result empties its own
        self._upload = uploaded if pieces else self._upload
        if record is None:
            closer = Closer(self.member, self.history.head, offer, messages, self.pace.timing(), self.pace.heartbeats)
            record = await closer.record(uploaded)
        return record, await self.history.result(record, messages)

    def cancel(self) -> None:
        """Cancel an upload that no round will count."""
        if self._upload is not None:
            self._upload.cancel()

    def _encode(self, offer: Offer, live: Mapping[Fragment, Tensor]) -> tuple[Offer, dict[int, Tensor]]:
        messages: dict[int, Tensor] = {}
        total = 0.0
        for fragment, flat in live.items():
            anchor = self.history.anchors[fragment]
            if not anchor.is_finite(flat, offer.written):
                return replace(offer, problem=log.NOT_FINITE), {}
            pieces, square = anchor.encode(flat, offer, self.member.number)
            messages |= pieces
            total += square
        if not total < 1e200:  # also NaN; Offer.parse refuses norms from 1e100 on
            return replace(offer, problem=log.NOT_FINITE), {}
        return replace(offer, norm=math.sqrt(total)), messages

    async def _offer(self, offer: Offer, pieces: dict[int, Tensor], messages: Messages) -> None:
        folder, lengths = at("data", offer.step, offer.site), {}
        keys = {f"{folder}/{number}": number for number in pieces}
        count = self.client.progress(f"uploads its change for step {offer.step}", sum(map(len, pieces.values())))

        async def upload(key: str) -> None:
            lengths[key] = await self.client.write(key, trees.pack(pieces[keys[key]]))
            count(lengths[key])

        async def check() -> None:
            """As the closer, this site does not download its own pieces. It must not name ones that no other can read."""
            for last in (False, False, True) if lengths else ():
                if not (unsound := await self.client.unsound(folder, lengths)):
                    return
                await each(upload, () if last else unsound, snapshots.UPLOADS)
            if lengths:
                messages.pop((offer.site, offer.step), None)

        began = now()
        await each(upload, keys, min(snapshots.UPLOADS, len(pieces)))  # before the offer, which says that they exist
        if pieces:
            self.pace.upload_rate = sum(map(len, pieces.values())) / max(now() - began, 1e-6)
        content = to_json(replace(offer, upload=self.pace.upload_rate).plain())
        await asyncio.gather(self.client.write(at("offers", offer.step, offer.site), content), check())
        pieces.clear()
        self.pace.offered = max(self.pace.offered, offer.step)

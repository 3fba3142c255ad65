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
from .layout import Fragment, Round
from .log import Offer, Record, at, read_record, to_json
from .pace import Pace
from .results import Result
from .standing import Standing

Outcome = tuple[Record, Result | None]
"""The record of a round, and its result unless a snapshot has taken its place."""


def leads_on(outcome: Outcome, site: str) -> bool:
    """Return whether a site can take part in the next round before it has applied this one."""
    record, result = outcome
    changes_more = record.is_written or bool(record.returned) or record.stopped
    return result is not None and site in record.on_time and not changes_more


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

    async def round_after(
        self, earlier: asyncio.Future[Outcome | None], offer: Offer, live: dict[Fragment, Tensor], last: float
    ) -> Outcome | None:
        """Take an offer that was made ahead through the round after an ``earlier`` one, whose record may change its step and bits.

        Returns:
            ``None`` if the site has to apply the earlier round first, or if this one comes after the step ``last``.
        """
        outcome = await earlier
        if outcome is None or not leads_on(outcome, offer.site):
            return None
        parent = outcome[0]
        due = self.member.layout.round_after(parent)
        if due.step > last:
            return None
        signs = due.signs and not offer.masked
        offer = replace(self.pace.with_times(offer), step=due.step, reached=due.step, parent=parent.digest, signs=signs)
        return await self.round(offer, live, parent, is_early=True)

    async def round(
        self, offer: Offer, live: dict[Fragment, Tensor], parent: Record | None = None, is_early: bool = False
    ) -> Outcome:
        """Upload, wait for the record, and download its result; training may continue meanwhile.

        Args:
            offer: This site's offer.
            live: The values of the round's fragments. It is emptied.
            parent: The record before this round; ``None`` means the last that this site has applied.
            is_early: Whether the other sites may need a whole turn to get to this round.
        """
        parent = parent or self.history.head
        client, messages, due = self.client, Messages(), self.member.layout.round_after(parent)
        began, on_link = now(), self.member.link.seconds
        record = await read_record(client, offer.step)
        too_old = record is not None and await self._is_too_old(record)
        busy = self._upload is not None and not self._upload.done()  # a second upload would make both too late
        if offer.samples and (too_old or busy):
            self.standing.drop(offer.samples)
            offer = replace(offer, samples=0.0)
        if offer.samples:
            encoding = now()
            offer, messages[offer.site, offer.step] = await asyncio.to_thread(self._encode, offer, due, live)
            self.pace.encoding = now() - encoding
        live.clear()
        self.standing.offered(offer)
        pieces = messages.get((offer.site, offer.step), {})
        self.payload += sum(map(len, pieces.values()))
        if too_old:
            assert record is not None
            return record, await self.history.result(record, messages, parent)
        uploaded = self.pace.tasks.spawn(self._offer(offer, dict(pieces), messages))  # the result empties its own
        self._upload = uploaded if pieces else self._upload
        if record is not None:
            return record, await self.history.result(record, messages, parent)
        sent = sum(map(len, pieces.values()))
        timing = self.pace.timing()
        if is_early:
            timing = replace(timing, grace=timing.grace + timing.round)
        closer = Closer(self.member, parent, offer, messages, timing, self.pace.heartbeats)
        record = await closer.record(uploaded)
        result = await self.history.result(record, messages, parent)
        if sent and offer.site in record.on_time and record.merged is None and not offer.written:
            seconds = now() - began - closer.idle
            self.pace.travelled(seconds, self.member.link.seconds - on_link, sent, 1 if offer.signs else 4)
        return record, result

    async def _is_too_old(self, record: Record) -> bool:
        """Return whether the next round of the same fragments has closed too. A late offer counts only in that."""
        layout = self.member.layout
        if not layout.fitted:
            return await read_record(self.client, record.step + layout.period) is not None
        for _ in range(layout.rounds_per_period):
            later = await read_record(self.client, layout.round_after(record).step)
            if later is None:
                return False
            record = later
        return True

    def cancel(self) -> None:
        """Cancel an upload that no round will count."""
        if self._upload is not None:
            self._upload.cancel()

    def _encode(self, offer: Offer, due: Round, live: Mapping[Fragment, Tensor]) -> tuple[Offer, dict[int, Tensor]]:
        messages: dict[int, Tensor] = {}
        total = 0.0
        for fragment, flat in live.items():
            anchor = self.history.anchors[fragment]
            if not anchor.is_finite(flat, offer.written):
                return replace(offer, problem=log.NOT_FINITE), {}
            pieces, square = anchor.encode(flat, offer, due, self.member.number)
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
            with self.member.link.during():
                lengths[key] = await self.client.write(key, trees.pack(pieces[keys[key]]))
            count(lengths[key])

        async def check() -> None:
            """As the closer, this site does not download its own pieces. It must not name ones that no other can read."""
            if self.pace.is_alone:  # the run may have moved on, and deleted them
                return
            for last in (False, False, True) if lengths else ():
                if not (unsound := await self.client.unsound(folder, lengths)):
                    return
                await each(upload, () if last else unsound, snapshots.UPLOADS)
            if lengths:
                messages.pop((offer.site, offer.step), None)

        async def write_offer(content: bytes) -> None:
            began = now()
            await self.client.write(at("offers", offer.step, offer.site), content)
            self.pace.requests.append(now() - began)

        began = now()
        await each(upload, keys, min(snapshots.UPLOADS, len(pieces)))  # before the offer, which says that they exist
        if pieces:
            nbytes = sum(map(len, pieces.values()))
            seconds = max(now() - began, 1e-6)
            self.pace.upload_rate = nbytes / seconds
            self.pace.uploads.append((nbytes, seconds))
        content = to_json(replace(offer, upload=self.pace.upload_rate).plain())
        await asyncio.gather(write_offer(content), check())
        pieces.clear()
        self.pace.offered = max(self.pace.offered, offer.step)

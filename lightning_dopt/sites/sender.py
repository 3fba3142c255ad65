"""One round of a site in the background: encode its change, upload it, and download the result."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from torch import Tensor

from lightning_dopt._utils.profiling import phase
from lightning_dopt_command.store import log
from lightning_dopt_command.store.client import each, now
from lightning_dopt_command.store.log import Offer, Record, at, read_record, to_json

from . import anchors, snapshots, trees, unmoved
from .closer import Closer
from .closing import Timing
from .features.base import Listener, SiteFeature, attachment_key
from .fragments import FlatFragment, StoredPiece
from .layout import Round
from .member import Messages
from .pace import Pace
from .progress import ProgressBar
from .results import Result
from .standing import Standing

REWRITES = 2
"""Times that a site uploads a piece again which the store has cut or dropped."""

OnEncoded = Callable[[Offer, Mapping[int, Tensor]], None]
"""Gets an offer and its messages by piece, before they are uploaded."""


class Outcome(NamedTuple):
    """A round that has closed."""

    record: Record
    result: Result | None
    """``None`` if its pieces cannot be read, and a snapshot takes their place."""

    def allows_offer_ahead(self, site: str) -> bool:
        """Return whether a site can take part in the next round before it has applied this one."""
        record = self.record
        is_ordinary = not (record.is_written or record.returned or record.added or record.stopped or record.compact)
        # Such a site is about to drop the weights from which it has made its later offers.
        if any(offer.site == site and (offer.excess or offer.problem == log.NOT_FINITE) for offer in record.offers):
            return False
        return is_ordinary and self.result is not None and site in record.on_time


class OfferSender:
    """Takes the offers of a site through their rounds.

    Args:
        pace: Pace of this site, with its history and its tasks.
        standing: This site's standing, which is told of each offer.
        features: The features of the site.
    """

    def __init__(self, pace: Pace, standing: Standing, features: Sequence[SiteFeature]) -> None:
        self.pace = pace
        self.standing = standing
        self.history = pace.history
        self.member = pace.member
        self.client = pace.client
        self.payload = 0
        """Bytes of the messages that this site has encoded."""
        self.on_send: list[Callable[[Collection[FlatFragment]], OnEncoded | None]] = []
        """Hooks that get the fragments of each send while training still waits. They may ask for the messages."""
        self.features = features
        self._upload: asyncio.Future[None] | None = None

    def with_features(self, offer: Offer, fragments: Sequence[FlatFragment] = ()) -> Offer:
        """Let the features add to an offer with the change of some fragments."""
        for feature in self.features:
            offer = feature.before_send(offer, fragments)
        return offer

    async def round_after(
        self, earlier: asyncio.Future[Outcome | None], offer: Offer, live: dict[FlatFragment, Tensor], last: float
    ) -> Outcome | None:
        """Wait for an ``earlier`` round, and then take an offer that was made ahead through the next one.

        The earlier record may change the step and the bits of the offer.

        Returns:
            ``None`` if the site has to apply the earlier round first, or if this one comes after the step ``last``.
        """
        listeners = self._announce(live)
        outcome = await earlier
        if outcome is None or not outcome.allows_offer_ahead(offer.site):
            return None
        parent = outcome.record
        due = self.member.layout.round_after(parent)
        if due.step > last:
            return None
        signs = due.signs and not offer.masked
        offer = replace(self.pace.with_times(offer), step=due.step, reached=due.step, parent=parent.digest, signs=signs)
        return await self._round(offer, live, parent, True, listeners)

    async def round(self, offer: Offer, live: dict[FlatFragment, Tensor], is_early: bool = False) -> Outcome:
        """Upload, wait for the record, and download its result; training may continue meanwhile.

        Args:
            offer: This site's offer.
            live: The values of the round's fragments. It is emptied.
            is_early: Whether the other sites may still have to take all steps before this round.
        """
        return await self._round(offer, live, self.history.head, is_early, self._announce(live))

    def _announce(self, fragments: Collection[FlatFragment]) -> list[OnEncoded]:
        answers = [hook(fragments) for hook in self.on_send]
        return [listener for listener in answers if listener is not None]

    async def _round(
        self, offer: Offer, live: dict[FlatFragment, Tensor], parent: Record, is_early: bool, listeners: list[OnEncoded]
    ) -> Outcome:
        due = self.member.layout.round_after(parent)
        began = now()
        link_seconds_before = self.member.link.seconds

        # If the record exists already, this site is late.
        record = await read_record(self.client, offer.step)
        is_too_old = record is not None and await self._is_too_old(record)
        # A second upload would make both too late.
        is_uploading = self._upload is not None and not self._upload.done()
        if offer.samples and (is_too_old or is_uploading):
            self.standing.drop(offer)
            offer = replace(offer, samples=0.0)

        messages = Messages()
        pieces: dict[int, Tensor] = {}
        if offer.samples:
            encoding_began = now()
            offer, pieces = await asyncio.to_thread(self._encode, offer, due, live)
            messages[offer.key] = pieces
            self.pace.encoding = now() - encoding_began
            for listener in listeners:
                listener(offer, pieces)
        # This frees the copies of the weights before the long wait.
        live.clear()
        self.standing.offered(offer)
        nbytes = sum(map(len, pieces.values()))
        self.payload += nbytes

        if record is not None:
            if not is_too_old:
                self._start_upload(offer, pieces, messages, {})
            with self.pace.downloading():
                return Outcome(record, await self.history.result(record, messages, parent))

        attachments: dict[str, bytes] = {}
        if pieces:
            for feature in self.features:
                attachments |= await feature.attachments(offer, due.fragments)
        uploaded = self._start_upload(offer, pieces, messages, attachments)
        closer = Closer(self.member, parent, offer, messages, self._timing(is_early), self.pace.heartbeats)
        with self.pace.downloading():
            record = await closer.record(uploaded)
            result = await self._result(record, messages, parent, due)

        # Written weights and the model of a returning site are larger than the messages of later rounds will be.
        is_typical = offer.site in record.on_time and not record.merged and not offer.written
        if nbytes and is_typical:
            seconds = now() - began - closer.idle
            on_link = self.member.link.seconds - link_seconds_before
            self.pace.travelled(seconds, on_link, nbytes, bits=1 if offer.signs else 4)
        return Outcome(record, result)

    async def _result(self, record: Record, messages: Messages, parent: Record, due: Round) -> Result | None:
        """Download the result of a round, and beside it what the features need."""
        downloads = [work for feature in self.features for work in feature.downloads(record, due.fragments)]
        result = asyncio.ensure_future(self.history.result(record, messages, parent))
        await asyncio.gather(result, *downloads)
        return result.result()

    def _timing(self, is_early: bool) -> Timing:
        timing = self.pace.timing()
        if is_early:
            return replace(timing, grace=timing.grace + timing.round)
        return timing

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

    def _encode(self, offer: Offer, due: Round, live: Mapping[FlatFragment, Tensor]) -> tuple[Offer, dict[int, Tensor]]:
        """Return the offer with its norm or its problem, and its messages by piece. Runs in a worker thread."""
        messages: dict[int, Tensor] = {}
        total = 0.0
        ranges: list[str] = []
        for fragment, flat in live.items():
            anchor = self.history.anchors[fragment]
            if not anchor.is_finite(flat, offer.written):
                return replace(offer, problem=log.NOT_FINITE), {}
            pieces, square = anchor.encode(flat, offer, due, self.member.number, self._listener(fragment))
            messages |= pieces
            total += square
            if not offer.written:
                ranges += unmoved.ranges(fragment, anchor.values, flat)
        if not total < 1e200:  # also NaN; Offer.parse refuses norms from 1e100 on
            return replace(offer, problem=log.NOT_FINITE), {}
        offer = anchors.with_sizes(replace(offer, rate=self.member.rate), self.history.anchors, live)
        return replace(offer, norm=math.sqrt(total), unmoved=" ".join(ranges)), messages

    def _listener(self, fragment: FlatFragment) -> Listener | None:
        listeners = [listener for feature in self.features if (listener := feature.listener(fragment))]

        def tell_all(piece: StoredPiece, decoded: Tensor) -> None:
            for listener in listeners:
                listener(piece, decoded)

        return tell_all if listeners else None

    def _start_upload(
        self, offer: Offer, pieces: dict[int, Tensor], messages: Messages, attachments: Mapping[str, bytes]
    ) -> asyncio.Future[None]:
        # The upload gets a dictionary of its own, since the result removes each piece that it has combined.
        upload = _OfferUpload(self.pace, offer, dict(pieces), messages)
        uploaded = self.pace.tasks.spawn(upload.run(attachments))
        if pieces:
            self._upload = uploaded
        return uploaded


class _OfferUpload:
    """The upload of one offer with its pieces."""

    def __init__(self, pace: Pace, offer: Offer, pieces: dict[int, Tensor], messages: Messages) -> None:
        self.pace = pace
        self.client = pace.client
        self.offer = offer
        self.pieces = pieces
        self.messages = messages
        self._folder = at("data", offer.step, offer.site)
        self._numbers = {f"{self._folder}/{number}": number for number in pieces}
        self._lengths: dict[str, int] = {}
        """The lengths of the objects that have been written, by key."""
        self._nbytes = sum(map(len, pieces.values()))
        self._bar = ProgressBar(self.client.say, f"uploads its change for step {offer.step}", self._nbytes)

    async def run(self, attachments: Mapping[str, bytes]) -> None:
        pace = self.pace
        began = now()
        # The pieces come first, since the offer says that they exist.
        pieces = each(self._write_piece, self._numbers, min(snapshots.UPLOADS, len(self.pieces)))
        others = [self.client.write(attachment_key(self.offer, name), content) for name, content in attachments.items()]
        await asyncio.gather(pieces, *others)
        if self.pieces:
            seconds = max(now() - began, 1e-6)
            pace.upload_rate = self._nbytes / seconds
            pace.uploads.append((self._nbytes, seconds))
        content = to_json(replace(self.offer, upload=pace.upload_rate).plain())
        await asyncio.gather(self._write_offer(content), self._verify_pieces())
        self.pieces.clear()
        pace.offered = max(pace.offered, self.offer.step)

    async def _write_piece(self, key: str) -> None:
        with self.pace.member.link.during():
            with phase("send"):
                content = trees.pack(self.pieces[self._numbers[key]])
            self._lengths[key] = await self.client.write(key, content)
        self._bar.add(self._lengths[key])

    async def _write_offer(self, content: bytes) -> None:
        began = now()
        await self.client.write(at("offers", self.offer.step, self.offer.site), content)
        self.pace.requests.append(now() - began)

    async def _verify_pieces(self) -> None:
        """Check that the store has all pieces. As the closer, this site would count them without reading them back."""
        # During an outage the run may have moved on, and deleted them.
        if self.pace.is_alone or not self._lengths:
            return
        for attempt in range(REWRITES + 1):
            incomplete = await self.client.incomplete(self._folder, self._lengths)
            if not incomplete:
                return
            if attempt < REWRITES:
                await each(self._write_piece, incomplete, snapshots.UPLOADS)
        # Without its own messages the site has to download them, and finds them damaged as all others do.
        self.messages.pop(self.offer.key, None)

"""Download and check the offers that a closer may count."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from torch import Tensor

from lightning_dopt_command.store import log
from lightning_dopt_command.store.client import DamagedError, each
from lightning_dopt_command.store.log import Offer, OfferKey, Record, at, number_of

from . import anchors
from .fragments import LARGEST, StoredPiece
from .joining import polled
from .member import Member, Messages
from .snapshots import DOWNLOADS


@dataclass(eq=False, repr=False)
class OfferChecks:
    """Checks each offer of a round once, in a task of its own.

    Args:
        member: This site.
        parent: Record of the previous round.
        own: This site's offer.
        pieces: The pieces of the round.
        messages: The pieces of this site's offer; downloaded pieces of other sites are added.
        patience: Seconds for which a damaged offer is read again.
    """

    member: Member
    parent: Record
    own: Offer
    pieces: Sequence[StoredPiece]
    messages: Messages
    patience: float

    def __post_init__(self) -> None:
        self.client = self.member.client
        self.missed_record: Record | None = None
        """The record of the round that the late offers were made for."""
        self._tasks: dict[OfferKey, asyncio.Future[Offer]] = {}
        self._with_pieces: set[OfferKey] = set()
        self._contents: dict[OfferKey, bytes] = {}
        """The offers that were read whole, for a second check with their pieces."""
        downloads = DOWNLOADS
        if max(piece.nbytes for piece in self.pieces) > LARGEST / 2:
            downloads //= 2
        self._downloads = asyncio.Semaphore(downloads)
        # Decoding takes several times the memory of a piece, so pieces are decoded one at a time.
        self._decoding = asyncio.Lock()

    def start(self, key: OfferKey, with_pieces: bool) -> asyncio.Future[Offer]:
        """Begin to check an offer, unless that has begun. The result has the norm of the pieces, or the offer's problem."""
        if key not in self._tasks or (with_pieces and key not in self._with_pieces):
            self._tasks[key] = asyncio.ensure_future(self._check(key, with_pieces))
        if with_pieces:
            self._with_pieces.add(key)
        return self._tasks[key]

    async def finish(self, offers: Iterable[Offer]) -> None:
        """Wait for the checks of these offers that have begun."""
        for offer in offers:
            if offer.key in self._tasks:
                await self._tasks[offer.key]

    def close(self) -> None:
        """Cancel all checks."""
        for task in self._tasks.values():
            task.cancel()

    async def _check(self, key: OfferKey, with_pieces: bool) -> Offer:
        site, step = key
        # This stands in the record if the offer cannot be read at all.
        offer = Offer(site, str(number_of(site)), step)
        is_own = key in self.messages and key.site == self.own.site

        async def read() -> Offer | None:
            nonlocal offer
            try:
                content = self._contents.get(key) or await self.client.read_expected(at("offers", step, site)) or b""
                offer = Offer.parse(content, site, step)
                self._contents[key] = content
                if offer.parent != self._parent_hash(step):
                    return replace(offer, problem=log.OTHER_HISTORY)
                if is_own or offer.problem or not offer.samples:
                    return offer
                # A round with written weights takes no means, so no later check would see these pieces.
                if with_pieces or offer.written:
                    self._with_pieces.add(key)
                    return await self._measure(offer)
                return offer
            except DamagedError:
                # The record repeats an offer, so only its pieces must be in the store.
                if is_own:
                    return self.own
                return None

        checked = await polled(self.client, read, f"the offer of {site}", self.patience)
        if checked is None:
            return replace(offer, problem=log.DAMAGED)
        return checked

    def _parent_hash(self, step: int) -> str:
        """Return the hash of the record on which an offer for this step must build."""
        if step == self.own.step or self.missed_record is None:
            return self.parent.digest
        return self.missed_record.parent

    async def _measure(self, offer: Offer) -> Offer:
        """Download the pieces of an offer, and replace the norm that it claims by the one that they have."""
        messages: dict[int, Tensor] = {}
        squares: dict[int, float] = {}

        async def read(piece: StoredPiece) -> None:
            async with self._downloads:
                message = await self.member.message(offer, piece)
            messages[piece.number] = message
            async with self._decoding:
                squares[piece.number] = await asyncio.to_thread(anchors.measured, piece.of(offer), message, offer.step)
            piece.release()

        await each(read, self.pieces, min(DOWNLOADS, len(self.pieces)))
        # The sum has one order, whichever download came first.
        norm = math.sqrt(sum(squares[number] for number in sorted(squares)))
        if math.isnan(norm) or norm >= log.NUMBER_LIMIT:
            return replace(offer, problem=log.NOT_FINITE)
        self.messages[offer.key] = messages
        return replace(offer, norm=norm)

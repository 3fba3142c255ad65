"""The combined change of a closed round: from all its offers, or from means of pieces that sites compute in turns."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping
from statistics import median
from typing import IO

import torch
from torch import Tensor

from . import anchors, closing, log, snapshots, trees
from .client import DamagedError, each
from .closer import Member, Messages
from .closing import Timing
from .joining import Reminder
from .layout import LARGEST, Fragment, Piece, Round
from .log import Offer, Record, at, read_record
from .snapshots import DOWNLOADS


class Result:
    """Downloads and combines what a record names. All sites combine the same bytes in the same order.

    Args:
        member: This site.
        due: The round.
        record: Its record.
        messages: The messages that this site has already; each piece is freed once it is combined.
        reads_only: Whether this site computes missing means at once and for itself, as an export does.
    """

    def __init__(
        self, member: Member, due: Round, record: Record, messages: Messages, reads_only: bool = False
    ) -> None:
        self.reads_only = reads_only
        self.member, self.client, self.record, self.messages = member, member.client, record, messages
        self.round, self.pieces = due, due.pieces
        self.directions: dict[Fragment, Tensor] = {}
        """The combined change of each fragment; none if no offer counts."""
        self.left_out: dict[str, str] = {}
        """The problems that the sites which averaged pieces have found, by site."""
        self._returned_model: list[IO[bytes] | None] = []
        self._combining = asyncio.Lock()  # a decoded piece is many times as large as its message
        self._missing = {piece.number: piece for piece in self.pieces}

    async def collect(self) -> None:
        """Fill :attr:`directions`. It can be called again after an error.

        Raises:
            DamagedError: an object is missing or damaged.
        """
        if self.record.merged is not None and not self._returned_model:
            self._returned_model = await self._model_of(self.record.merged)
        if not self.record.counted:
            return
        if not self.directions:
            for fragment in self.round.fragments:
                self.directions[fragment] = torch.empty(fragment.numel, dtype=fragment.dtype, device="cpu")
        if self.record.means:
            await self._from_means()
        else:
            downloads = DOWNLOADS // 2 if self.pieces[0].nbytes > LARGEST / 2 else DOWNLOADS
            at_once = min(len(self.pieces), max(1, downloads // len(self.record.counted)))
            await each(self._from_offers, list(self._missing.values()), at_once)
        self.messages.clear()

    async def _model_of(self, offer: Offer) -> list[IO[bytes] | None]:
        """Return the files with the model of a site that returns from training alone."""
        if offer.site == self.member.site and (blobs := self.member.returned_models.get(offer.model)):
            return [blob.file for blob in blobs]
        return await snapshots.download(self.client, at(log.ALONE, offer.model, offer.site))

    async def apply(self, held: Mapping[Fragment, anchors.Anchor]) -> None:
        """Take the outer steps, and free :attr:`directions`. Then average with the model of a site that returns."""
        record = self.record

        def step(fragment: Fragment) -> None:
            held[fragment].step(self.directions.pop(fragment), record.is_tail, record.is_written, record.replicas)
            fragment.pieces[0].release()

        for fragment in list(self.directions):
            await asyncio.to_thread(step, fragment)
        if record.merged is not None:
            for anchor, file in zip(held.values(), self._returned_model, strict=True):
                assert file is not None
                with file:
                    await asyncio.to_thread(anchor.average_with, file, record.merged.share)

    def _done(self, piece: Piece) -> None:
        """Free the messages of a piece, as the result takes memory only where it has been written."""
        del self._missing[piece.number]
        for known in self.messages.values():
            known.pop(piece.number, None)
        piece.release()

    def _place(self, piece: Piece) -> Tensor:
        return self.directions[piece.fragment][piece.start : piece.stop]

    async def _message(self, offer: Offer, piece: Piece) -> Tensor:
        known = self.messages.get((offer.site, offer.step))
        return known[piece.number] if known and piece.number in known else await self.member.message(offer, piece)

    async def _from_offers(self, piece: Piece) -> None:
        counted, found = self.record.counted, {}

        async def read(index: int) -> None:
            found[index] = await self._message(counted[index], piece)

        await each(read, range(len(counted)), min(DOWNLOADS, len(counted)))
        async with self._combining:
            values = piece.zeros()  # a thread that outlives a cancelled call must not write to the result
            await asyncio.to_thread(anchors.combine, piece, [(o, found.pop(k)) for k, o in enumerate(counted)], values)
            self._place(piece).copy_(values)
            del values
        self._done(piece)

    # ------------------------------------------------------------------ means

    async def _from_means(self) -> None:
        record = self.record
        numbers = frozenset(o.number for o in record.counted if o.step == record.step) or frozenset([-1])
        index = closing.order(record.step, numbers).get(self.member.number)
        places = {
            piece.number: len(numbers) if index is None else (index - k) % len(numbers)
            for k, piece in enumerate(self.pieces)
        }
        timing = Timing.of(record.step_seconds * self.round.period, len(numbers), None)
        overdue, wait = self._slowest(len(numbers)) + timing.turn, Reminder(self.client.warn)
        overdue = 0.0 if self.reads_only else overdue
        work: asyncio.Future[None] | None = None
        try:
            while True:
                names = await self.client.names(at("means", record.step))
                ready = [piece for number, piece in self._missing.items() if str(number) in names]
                if 2 * len(names) >= len(self.pieces):  # the others should take about as long
                    overdue = min(overdue, 1.2 * wait.waited + timing.turn)
                if work is not None and work.done():
                    work.result()
                    work = None
                mine = [p for n, p in self._missing.items() if wait.waited >= overdue * closing.turns(places[n])]
                if work is None and (mine := [piece for piece in mine if piece not in ready]):
                    work = asyncio.ensure_future(each(self._average, mine, 1))
                await each(self._read_mean, ready, min(DOWNLOADS, len(ready)))
                if not self._missing:
                    return
                if wait.waited > 2 * overdue:
                    wait.remind(f"{len(self._missing)} means of step {record.step}")
                    await self._is_over(next(iter(self._missing.values())))
                pause = timing.pause(wait.waited)
                await (self.client.store.changed(pause) if work is None else asyncio.wait([work], timeout=pause))
        finally:
            if work is not None:
                work.cancel()

    def _slowest(self, sites: int) -> float:
        """Estimate the seconds for a site to average its pieces, if it downloads no faster than sites upload."""
        rate = median([offer.upload for offer in self.record.counted if offer.upload] or [1e6])
        piece = max(self.pieces, key=lambda piece: piece.nbytes)
        return math.ceil(len(self.pieces) / sites) * (len(self.record.counted) * piece.nbytes + piece.mean_bytes) / rate

    async def _is_over(self, piece: Piece) -> bool:
        """Return whether the next round has closed, and read the mean of a piece if so.

        All means existed then. A site that has slept must not create one again, from offers that may be deleted.

        Raises:
            DamagedError: the mean is deleted.
        """
        if await read_record(self.client, self.member.layout.round_after(self.record).step) is None:
            return False
        await self._read_mean(piece)
        if piece.number in self._missing:
            raise DamagedError(f"{self.client.store.url}: {at('means', self.record.step, piece.number)} is missing")
        return True

    async def _average(self, piece: Piece) -> None:
        """Create the mean of a piece, without bad messages. If two sites do, the first wins, and all read its bytes."""
        if piece.number not in self._missing:
            return
        counted, step = self.record.counted, self.record.step
        found: dict[int, tuple[Tensor, float]] = {}
        problems: dict[int, str] = {}

        async def read(index: int) -> None:
            try:
                message = await self._message(counted[index], piece)
                offer = counted[index]
                square = await asyncio.to_thread(anchors.measured, piece.of(offer), message, offer.step)
            except DamagedError:
                problems[index] = log.DAMAGED
                return
            if math.isfinite(square):
                found[index] = message, math.sqrt(square)
            else:
                problems[index] = log.NOT_FINITE

        await each(read, range(len(counted)), min(2 * DOWNLOADS, len(counted)))
        if await self._is_over(piece):
            return
        problems |= dict.fromkeys(self._outsized(piece, {k: found[k][1] for k in sorted(found)}), log.OUTSIZED)
        good = [(counted[k], found[k][0]) for k in sorted(found) if k not in problems]
        left_out = {counted[k].site: problems[k] for k in sorted(problems)}

        def mean() -> bytes:
            values = piece.zeros()
            if good:
                anchors.combine(piece, good, values, 1.0 / sum(offer.weight for offer, _ in good) if problems else 1.0)
            elif piece.fragment.buffers:
                values.fill_(math.nan)  # leaves them as they are
            return trees.pack({"mean": piece.encode(values, step, 0, mean=True), "left_out": left_out})

        content = await asyncio.to_thread(mean)
        self._use_mean(
            piece, content if self.reads_only else await self.client.decide(at("means", step, piece.number), content)
        )

    def _outsized(self, piece: Piece, norms: dict[int, float]) -> list[int]:
        """Find the messages that are large for this piece, and larger than the norm in their offer suggests.

        The closer has checked that norm. A site with data of its own may rightly change one piece more than others do.
        """
        counted, period = self.record.counted, self.round.period
        share = math.sqrt((piece.stop - piece.start) / sum(p.stop - p.start for p in self.pieces))
        large = closing.outsized(list(norms.values()), [min(counted[k].steps, period) for k in norms])
        limit = min(closing.NORM_LIMIT * share, 1.001)
        return [k for k, bad in zip(norms, large, strict=True) if bad and norms[k] > limit * counted[k].norm]

    async def _read_mean(self, piece: Piece) -> None:
        content = await self.client.read_expected(at("means", self.record.step, piece.number))
        if content is not None:
            self._use_mean(piece, content)

    def _use_mean(self, piece: Piece, content: bytes) -> None:
        if piece.number in self._missing:
            mean = trees.unpack(content)
            piece.decode_add(mean["mean"], self.record.step, self._place(piece).zero_(), 1.0, mean=True)
            self.left_out |= mean["left_out"]
            self._done(piece)

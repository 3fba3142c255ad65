"""The combined change of a closed round: from all its offers, or from means of pieces that sites compute for each other."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping
from itertools import islice
from statistics import median
from typing import IO

import torch
from torch import Tensor

from lightning_dopt._utils.profiling import phase
from lightning_dopt.outer import pooled
from lightning_dopt.sync.ladder import FRAGMENTS
from lightning_dopt_command.store import log
from lightning_dopt_command.store.client import DamagedError, each
from lightning_dopt_command.store.log import Offer, Record, at, read_record

from . import added, anchors, closing, pooling, remainders, snapshots, trees
from .closing import Timing
from .fragments import LARGEST, FlatFragment, StoredPiece
from .joining import WaitReminder
from .layout import Round
from .member import Member, Messages
from .pretrained import Lookup
from .returns import Returns
from .snapshots import DOWNLOADS

AVERAGED_AT_ONCE = 3
"""Pieces that a site averages at a time, if it computes the means for all. Their requests then overlap."""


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
        self.member = member
        self.client = member.client
        self.record = record
        self.messages = messages
        self.round = due
        self.pieces = due.pieces
        self.directions: dict[FlatFragment, Tensor] = {}
        """The combined change of each fragment; none if no offer counts."""
        self.left_out: dict[str, str] = {}
        """The problems that the sites which averaged pieces have found, by site."""
        self._returns = Returns(member, record, reads_only)
        self._precise = remainders.wanted(record.counted, due.fragments) if record.means else set()
        self._added: list[IO[bytes]] = []
        self._combining = asyncio.Lock()  # a decoded piece is many times as large as its message
        self._missing = {piece.number: piece for piece in self.pieces}

    async def collect(self) -> None:
        """Fill :attr:`directions`. It can be called again after an error.

        Raises:
            DamagedError: an object is missing or damaged.
        """
        if self.record.merged:
            await self._returns.collect()
        if self.record.added and not self._added:
            self._added = await self._added_anchors()
        if not self.record.counted:
            return
        if not self.directions:
            for fragment in self.round.fragments:
                self.directions[fragment] = torch.empty(
                    fragment.numel, dtype=fragment.dtype, device=fragment.state_device
                )
        if self.record.means:
            await self._from_means()
        else:
            downloads = DOWNLOADS
            if self.pieces[0].nbytes > LARGEST / 2:
                downloads //= 2
            # Each piece takes one download for each offer.
            at_once = min(len(self.pieces), max(1, downloads // len(self.record.counted)))
            await each(self._from_offers, list(self._missing.values()), at_once)
        self.messages.clear()

    async def _added_anchors(self) -> list[IO[bytes]]:
        """Return the files with the anchors of the weights that this round adds."""
        own = self.member.unfrozen
        index = at(log.ADDED, len(self.member.layout.fragments), self.record.added)
        files = await snapshots.download(self.client, index, [blob.digest for blob in own])
        return [file or own[number].copy_of_file(self.client.warn) for number, file in enumerate(files)]

    async def add_fragments(self, shared: dict[FlatFragment, anchors.Anchor], lookup: Lookup) -> None:
        """After :meth:`apply`, give the layout and the anchors the weights that this round adds."""
        layout = self.member.layout
        for file in self._added:
            described = added.fragment_in(file, layout.fragments)
            described.since = self.record.step
            anchor = added.empty_anchor(layout.add(described))
            with file:
                await asyncio.to_thread(anchor.load_shared, file, lookup)
            shared[anchor.fragment] = anchor

    async def apply(self, shared: Mapping[FlatFragment, anchors.Anchor]) -> None:
        """Take the outer steps, and free :attr:`directions`. Then average with the models that return."""
        record = self.record
        still = added.names_at(record.still, self.round.fragments)

        steps = pooling.steps_in(record)

        def step(fragment: FlatFragment) -> None:
            if fragment.pools:
                pooled.prepare(shared[fragment].optimizer, islice(steps, len(fragment.fields)))
            with added.holding_still(shared[fragment], still):
                shared[fragment].step(
                    self.directions.pop(fragment),
                    record.is_tail,
                    record.is_written,
                    record.replicas,
                    [*record.without_momentum, *still],
                    record.has_variates,
                )
            fragment.release_memory()

        for fragment in list(self.directions):
            await asyncio.to_thread(step, fragment)
        if record.merged:
            await asyncio.to_thread(self._returns.merge, shared)
        if record.compact:
            for anchor in shared.values():
                await asyncio.to_thread(anchor.round, record.exact)

    def _done(self, piece: StoredPiece) -> None:
        """Free the messages of a combined piece. Their memory shrinks as that of :attr:`directions` is filled."""
        del self._missing[piece.number]
        for known in self.messages.values():
            known.pop(piece.number, None)
        piece.release()

    def _direction_of(self, piece: StoredPiece) -> Tensor:
        return self.directions[piece.fragment][piece.start : piece.stop]

    async def _message(self, offer: Offer, piece: StoredPiece) -> Tensor:
        known = self.messages.get(offer.key, {})
        if piece.number in known:
            return known[piece.number]
        return await self.member.message(offer, piece)

    async def _from_offers(self, piece: StoredPiece) -> None:
        counted = self.record.counted
        found = {}

        async def read(index: int) -> None:
            found[index] = await self._message(counted[index], piece)

        await each(read, range(len(counted)), min(DOWNLOADS, len(counted)))
        async with self._combining:
            # The thread gets a tensor of its own: if it outlives a cancelled call, it must not write to the result.
            values = piece.zeros()
            # All sites add the messages in the record's order, and so get the same bits.
            ordered = [(offer, found.pop(index)) for index, offer in enumerate(counted)]
            await asyncio.to_thread(anchors.combine, piece, ordered, values)
            del ordered
            self._direction_of(piece).copy_(values)
            del values
        self._done(piece)

    # ------------------------------------------------------------------ means

    async def _from_means(self) -> None:
        """Read the means of all pieces. Compute those that fall to this site, and those that others fail to deliver."""
        record = self.record
        on_time = frozenset(offer.number for offer in record.counted if offer.step == record.step)
        sites = max(len(on_time), 1)
        head_starts = self._head_starts(frozenset(record.averagers) or on_time)
        is_chosen = self.member.number in record.averagers
        if record.averagers and not is_chosen:
            head_starts = {number: 1.0 + starts for number, starts in self._head_starts(on_time).items()}
        timing = Timing.of(record.step_seconds * self.round.period, sites, None)
        # The seconds after which the next site takes a piece over.
        overdue = 0.0
        if not self.reads_only:
            overdue = self._averaging_seconds(len(record.averagers) or sites) + timing.head_start
        # Taking over from a far better link costs much, and the chosen sites may need a whole interval for their arithmetic.
        if record.averagers and not self.reads_only:
            overdue += record.step_seconds * max(self.round.delay, self.round.period / FRAGMENTS)
        wait = WaitReminder(self.client.warn)
        progress, listed = 0.0, 0
        averaging: asyncio.Future[None] | None = None
        try:
            while True:
                names = await self.client.names(at("means", record.step))
                ready = [piece for number, piece in self._missing.items() if str(number) in names]
                if record.averagers and not is_chosen and len(names) > listed and averaging is None:
                    progress, listed = wait.waited, len(names)
                # Once half of the means exist, the others should take about as long.
                if not record.averagers and 2 * len(names) >= len(self.pieces):
                    overdue = min(overdue, 1.2 * wait.waited + timing.head_start)

                if averaging is not None and averaging.done():
                    averaging.result()  # raises its error
                    averaging = None
                if averaging is None:
                    absent = [piece for piece in self._missing.values() if piece not in ready]
                    own = [piece for piece in absent if wait.waited - progress >= overdue * head_starts[piece.number]]
                    if own:
                        averaging = asyncio.ensure_future(
                            each(self._average, own, AVERAGED_AT_ONCE if is_chosen else 1)
                        )

                await each(self._read_mean, ready, min(DOWNLOADS, len(ready)))
                if not self._missing:
                    return
                if wait.waited > 2 * overdue:
                    wait.remind(f"{len(self._missing)} means of step {record.step}")
                    await self._read_if_over(next(iter(self._missing.values())))
                pause = timing.pause(wait.waited)
                if averaging is None:
                    await self.client.store.changed(pause)
                else:
                    await asyncio.wait([averaging], timeout=pause)
        finally:
            if averaging is not None:
                averaging.cancel()

    def _head_starts(self, averagers: frozenset[int]) -> dict[int, float]:
        """Return for each piece how many head starts this site gives to others; 0 for the pieces that fall to it."""
        sites = max(len(averagers), 1)
        place = closing.order(self.record.step, averagers).get(self.member.number)
        if place is None:
            return {piece.number: closing.head_starts(sites) for piece in self.pieces}
        # The order rotates from piece to piece, which spreads the work evenly.
        return {piece.number: closing.head_starts((place - index) % sites) for index, piece in enumerate(self.pieces)}

    def _averaging_seconds(self, sites: int) -> float:
        """Estimate the seconds for a site to average its pieces, if it downloads no faster than sites upload."""
        chosen = self.record.averagers
        rates = [
            offer.upload for offer in self.record.counted if offer.upload and (not chosen or offer.number in chosen)
        ]
        rate = median(rates or [1e6])
        nbytes = max(len(self.record.counted) * piece.nbytes + self._mean_bytes(piece) for piece in self.pieces)
        return math.ceil(len(self.pieces) / sites) * nbytes / rate

    async def _read_if_over(self, piece: StoredPiece) -> bool:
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

    async def _average(self, piece: StoredPiece) -> None:
        """Create the mean of a piece, without bad messages. If two sites do, the first wins, and all read its bytes."""
        if piece.number not in self._missing:
            return
        counted = self.record.counted
        step = self.record.step
        # All three are by the index of the offer.
        messages: dict[int, Tensor] = {}
        norms: dict[int, float] = {}
        problems: dict[int, str] = {}

        async def read(index: int) -> None:
            offer = counted[index]
            try:
                message = await self._message(offer, piece)
                square = await asyncio.to_thread(anchors.measured, piece.of(offer), message, offer.step)
            except DamagedError:
                problems[index] = log.DAMAGED
                return
            if math.isfinite(square):
                messages[index] = message
                norms[index] = math.sqrt(square)
            else:
                problems[index] = log.NOT_FINITE

        await each(read, range(len(counted)), min(2 * DOWNLOADS, len(counted)))
        if await self._read_if_over(piece):
            return
        if not piece.fragment.pools:  # gradients are spread far less evenly than changes
            problems |= dict.fromkeys(self._outsized(piece, norms), log.OUTSIZED)
        good = [(counted[index], messages[index]) for index in sorted(messages) if index not in problems]
        left_out = {counted[index].site: problems[index] for index in sorted(problems)}
        content = await asyncio.to_thread(self._encode_mean, piece, good, left_out)
        if not self.reads_only:
            content = await self.client.decide(at("means", step, piece.number), content)
        self._use_mean(piece, content)

    def _encode_mean(self, piece: StoredPiece, good: list[tuple[Offer, Tensor]], left_out: dict[str, str]) -> bytes:
        values = piece.zeros()
        if good:
            scale = 1.0
            # The remaining weights must add up to one again.
            if left_out:
                scale /= sum(offer.weight for offer, _ in good)
            anchors.combine(piece, good, values, scale)
        elif piece.fragment.buffers:
            # Buffers are sent as values, and the outer step ignores those that are not finite.
            values.fill_(math.nan)
        message = piece.encode(values, self.record.step, 0, mean=True)
        content: dict[str, object] = {"mean": message, "left_out": left_out}
        if lacking := remainders.of(piece, self._precise, values, message, self.record.step):
            content["remainders"] = lacking
        return trees.pack(content)

    def _mean_bytes(self, piece: StoredPiece) -> int:
        return piece.mean_bytes + remainders.nbytes(piece, self._precise)

    def _outsized(self, piece: StoredPiece, norms: dict[int, float]) -> list[int]:
        """Find the messages that are large for this piece, and larger than the norm in their offer suggests.

        The closer has checked that norm. A site with data of its own may rightly change one piece more than others do.
        """
        counted = self.record.counted
        period = self.round.period
        large = closing.outsized(list(norms.values()), [min(counted[index].steps, period) for index in norms])
        suspects = [index for index, is_large in zip(norms, large, strict=True) if is_large]
        # A change that is spread evenly has this part of its norm in the piece. No piece has more than all of it.
        share = math.sqrt(piece.numel / sum(other.numel for other in self.pieces))
        limit = min(closing.NORM_LIMIT * share, 1.001)
        return [index for index in suspects if norms[index] > limit * counted[index].norm]

    async def _read_mean(self, piece: StoredPiece) -> None:
        with self.member.downloads.during():
            content = await self.client.read_expected(at("means", self.record.step, piece.number))
        if content is not None:
            self.member.downloaded += self._mean_bytes(piece)
            self._use_mean(piece, content)

    def _use_mean(self, piece: StoredPiece, content: bytes) -> None:
        if piece.number not in self._missing:
            return
        mean = trees.unpack(content)
        with phase("decode"):
            piece.decode_add(mean["mean"], self.record.step, self._direction_of(piece).zero_(), 1.0, mean=True)
            remainders.add(mean.get("remainders", []), self._direction_of(piece))
        self.left_out |= mean["left_out"]
        self._done(piece)

"""One round at one site, from its offer to the record: wait for it, or propose it when it is this site's turn."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Sequence
from dataclasses import dataclass, field, replace

from torch import Tensor

from lightning_dopt_command import as_refusal

from . import anchors, closing, fitting, log, stopping
from .client import Busy, DamagedError, each, now
from .closing import Quorum, Timing
from .heartbeats import Heartbeats
from .joining import Entry, Reminder, polled, registered
from .layout import LARGEST, Layout, Piece
from .log import LEFT, SITE, ForkError, Offer, Record, at, number_of, parse_record, read_record
from .snapshots import DOWNLOADS, Blob, needed

FEW = 8
"""Up to this many sites, all download offers as they appear, so that none has to after the record."""
OFFERS_AT_ONCE = 32  # limits the open requests of a closer in a run of many sites
RETURN_SECONDS = 30.0
"""Time for which ``min_sites`` waits for sites that had ended before this one started: they may start again too."""

Messages = dict[tuple[str, int], dict[int, Tensor]]
"""Messages by site and step of their offer, and by piece."""


@dataclass
class Member(Entry):
    """A site with the model of its run."""

    layout: Layout
    start: int
    """The step of the run's first record."""
    ended_before: set[str] = field(default_factory=set)
    """The sites that had ended when this one joined, while it still waits for them."""
    ended: set[int] = field(default_factory=set)
    """Numbers of the ended sites that ``min_sites`` did not wait for in the last check."""
    link: Busy = field(default_factory=Busy)
    """The time in which pieces of offers travel to or from this site."""
    returned_models: dict[int, list[Blob]] = field(default_factory=dict)
    """The model that this site has last uploaded after training alone, by the step in its key."""

    @property
    def site(self) -> str:
        """The name of this site in keys and records."""
        return f"{self.number}-{self.token}"

    async def message(self, offer: Offer, piece: Piece) -> Tensor:
        """Download a piece of an offer.

        Raises:
            DamagedError: the piece is missing or damaged.
        """
        with self.link.during():
            content = await needed(self.client, at("data", offer.step, offer.site, piece.number))
        return anchors.message_of(content, piece.of(offer).nbytes)


class Closer:
    """Waits for the record of a round. Sites take turns to propose it, so a dead one costs one turn.

    Args:
        member: This site.
        parent: Record of the previous round.
        own: This site's offer.
        messages: The pieces of this site's offer; downloaded pieces of other sites are added.
        timing: Polling intervals and grace period.
        heartbeats: Heartbeats of the run.
    """

    def __init__(
        self, member: Member, parent: Record, own: Offer, messages: Messages, timing: Timing, heartbeats: Heartbeats
    ) -> None:
        self.heartbeats = heartbeats
        self.member, self.client, self.options = member, member.client, member.options
        self.parent, self.own, self.step, self.messages, self.timing = parent, own, own.step, messages, timing
        self.round = member.layout.round_after(parent)
        self.pieces = self.round.pieces
        self.expected = closing.expected(parent)
        if member.layout.fitted:
            for offer in parent.offers:
                if fitting.is_too_slow(offer.step_seconds, parent.step_seconds):
                    self.expected.pop(offer.number, None)
        self.idle = 0.0
        """Seconds for which this site has waited for the offers of others. They say nothing about its link."""
        self._idle_since: float | None = None
        self._offered = {own.site}
        self._left: set[int] = set()
        self._late: list[str] = []
        self._earlier: Record | None = None
        self._checks: dict[tuple[str, int], asyncio.Future[Offer]] = {}
        is_large = max(piece.nbytes for piece in self.pieces) > LARGEST / 2
        self._downloads = asyncio.Semaphore(DOWNLOADS // 2 if is_large else DOWNLOADS)
        self._decoding = asyncio.Lock()  # takes several times the memory of a piece

    async def record(self, uploaded: asyncio.Future[None]) -> Record:
        """Return the record of the round. This site proposes one only after its offer is ``uploaded``."""
        tasks: list[asyncio.Future[Record]] = [asyncio.ensure_future(self._wait(uploaded))]
        if self.member.decides:
            tasks.append(asyncio.ensure_future(self._close(uploaded)))
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            record = next(task for task in tasks if task in done).result()
            self._end_idle()
            for offer in record.counted if not record.means else ():  # downloads that have begun are not repeated
                if (offer.site, offer.step) in self._checks:
                    await self._checks[offer.site, offer.step]
            return record
        finally:
            for task in tasks:
                task.cancel()
            for check in self._checks.values():
                check.cancel()

    def _end_idle(self) -> None:
        if self._idle_since is not None:
            self.idle, self._idle_since = now() - self._idle_since, None

    async def _wait(self, uploaded: asyncio.Future[None]) -> Record:
        wait = Reminder(self.client.warn, max(30.0, self.timing.round + 2 * self.timing.grace))
        since = now()
        while (record := await read_record(self.client, self.step)) is None:
            wait.remind(self._missing() if uploaded.done() else f"its upload for step {self.step}")
            if uploaded.done():
                uploaded.result()  # raises the error of the upload
                await self.client.store.changed(self.timing.pause(now() - since))
            else:
                await asyncio.wait([uploaded], timeout=max(5.0, self.timing.pause(wait.waited)))
                since = now()
        return record

    def _missing(self) -> str:
        if not self.member.decides:
            return f"the closer {self.options.closer!r} to close the round of step {self.step}"
        count = len(set(map(number_of, self._offered)))
        return f"the round of step {self.step}: it has seen {count} of the offers, min_sites={self.options.min_sites}"

    async def _close(self, uploaded: asyncio.Future[None]) -> Record:
        store = self.client.store
        eager = len(self.expected) <= FEW and not self._means(len(self.expected))
        while eager and store.pushes and not uploaded.done():  # the link carries both directions at once
            await self._list()
            for site in self._offered - {self.own.site}:
                self._check(site, self.step, whole=True)
            await _first_of(uploaded, store.changed(self.timing.poll))
        await asyncio.shield(uploaded)  # another site's record cancels this task, but must not cancel the upload
        timing, named = self.timing, self.options.closer is not None
        early = max(self.step - self.own.reached, 0) * self.own.step_seconds
        if not self.parent.offers and self.parent.step == self.member.start:
            self.expected = dict.fromkeys(await registered(self.client), 1.0)
        order = closing.order(self.step, frozenset(self.expected.keys() - self.heartbeats.overdue(now())))
        turn = 0.0 if named else timing.turn * closing.turns(order.get(self.member.number, len(order)))
        eager = len(self.expected) <= FEW and not self._means(len(self.expected))
        if eager and store.pushes:  # requests cost nothing, and the site that is nearest to the host is first
            turn = 0.0
        if not eager:
            await asyncio.sleep(turn)
        quorum, began, due = Quorum(self.options, timing, now() + early), now(), math.inf
        await self._find_late()
        while now() < due:
            await self._list()
            for site, step in self._candidates() if eager else ():
                self._check(site, step, whole=True)
            offered = set(map(number_of, self._offered))
            if len(offered) < self.options.min_sites and (self.member.ended or now() - began >= timing.turn):
                quorum.ended = await self._find_ended(offered, now() - began)
            away = self._left | quorum.ended
            waits_for = {number: samples for number, samples in self.expected.items() if number not in away}
            enough = len(offered | quorum.ended) >= self.options.min_sites
            if due == math.inf and await self._may_close(quorum, waits_for, offered):
                self._end_idle()
                due = now() + turn  # sites at earlier places get their chance to write the record first
            elif not enough and now() - began > timing.grace and await stopping.is_requested(self.client):
                break
            elif due == math.inf and self._idle_since is None:
                self._idle_since = now()
            longest = timing.turn if enough else math.inf
            await store.changed(max(0.0, min(timing.pause(now() - began), longest, due - now())))
        if now() - began > timing.turn:
            await self._find_late()
        return await self._propose()

    async def _may_close(self, quorum: Quorum, waits_for: dict[int, float], offered: set[int]) -> bool:
        """Dead sites get no grace. They still count for the quorum: it may be this site that is cut off."""
        if quorum.met(waits_for, offered, now()):
            return True
        return quorum.reached and await self.heartbeats.are_dead(waits_for.keys() - offered)

    async def _list(self) -> None:
        names = await self.client.names(at("offers", self.step))
        self._offered |= {name for name in names if name not in self._offered and SITE.fullmatch(name)}
        goodbyes = [name.removesuffix(LEFT) for name in names if name.endswith(LEFT)]
        self._left |= {number_of(site) for site in goodbyes if SITE.fullmatch(site)}

    async def _find_ended(self, offered: set[int], waited: float) -> set[int]:
        member = self.member
        if waited > RETURN_SECONDS:
            member.ended_before.clear()
        names = [name for name in await self.client.names(log.ENDED) if name not in member.ended_before]
        ended = set(map(number_of, filter(SITE.fullmatch, names))) - offered
        if ended - member.ended:
            self.client.warn(f"min_sites={self.options.min_sites} no longer waits for the {len(ended)} that have ended")
        member.ended = ended
        return ended

    async def _find_late(self) -> None:
        """Find the offers that missed the last round of these tensors, and expect the sites that missed the last of all."""
        layout = self.member.layout
        earlier = self.round.earlier
        usual = min(self.expected.values(), default=1.0)
        for step in sorted({self.parent.step, earlier}):
            if step <= self.member.start:
                continue
            record = self.parent if step == self.parent.step else await read_record(self.client, step)
            if record is None:
                continue
            names = await self.client.names(at("offers", step))
            missed = [name for name in names if name not in record.on_time and SITE.fullmatch(name)]
            if step == self.parent.step and not layout.fitted:  # fitted rounds grow for such a site instead
                left = {name.removesuffix(LEFT) for name in names if name.endswith(LEFT)}
                self.expected = {number_of(site): usual for site in missed if site not in left} | self.expected
            if step == earlier and not layout.robust:  # robust rules have no weights, so a site would get two votes
                counted = {offer.number for offer in record.on_time.values() if offer.weight}
                self._late, self._earlier = [site for site in missed if number_of(site) not in counted], record

    def _candidates(self) -> list[tuple[str, int]]:
        earlier = self.round.earlier
        return [*((site, self.step) for site in sorted(self._offered)), *((site, earlier) for site in self._late)]

    def _means(self, sites: int) -> bool:
        averaging = self.options.averaging if self.options.closer is None else "all"
        sizes = self.round.nbytes, sum(piece.mean_bytes for piece in self.pieces)
        return closing.uses_means(averaging, sites, len(self.pieces), *sizes)

    def _check(self, site: str, step: int, whole: bool) -> asyncio.Future[Offer]:
        if (site, step) not in self._checks:
            self._checks[site, step] = asyncio.ensure_future(self._checked(site, step, whole))
        return self._checks[site, step]

    async def _checked(self, site: str, step: int, whole: bool) -> Offer:
        """Read an offer, with ``whole`` also its pieces. Return it with the norm that they have, or with its problem."""
        offer = Offer(site, str(number_of(site)), step)
        is_own = (site, step) in self.messages  # its pieces are not downloaded

        async def read() -> Offer | None:
            nonlocal offer
            try:
                offer = Offer.parse(await self.client.read_expected(at("offers", step, site)) or b"", site, step)
                parent = self.parent.digest if step == self.step or self._earlier is None else self._earlier.parent
                if offer.parent != parent:
                    return replace(offer, problem=log.OTHER_HISTORY)
                measures = (whole or offer.written) and offer.samples and not (is_own or offer.problem)
                return await self._measured(offer) if measures else offer
            except DamagedError:
                return self.own if is_own else None  # the record repeats an offer, so only its pieces must be there

        # In a synchronized folder the files of an offer appear in any order, and grow.
        patience = self.timing.grace if self.options.closer is not None else 0.0
        return await polled(self.client, read, f"the offer of {site}", patience) or replace(offer, problem=log.DAMAGED)

    async def _measured(self, offer: Offer) -> Offer:
        messages: dict[int, Tensor] = {}
        squares: dict[int, float] = {}

        async def read(piece: Piece) -> None:
            async with self._downloads:
                message = messages[piece.number] = await self.member.message(offer, piece)
            async with self._decoding:
                squares[piece.number] = await asyncio.to_thread(anchors.measured, piece.of(offer), message, offer.step)
            piece.release()

        await each(read, self.pieces, min(DOWNLOADS, len(self.pieces)))
        # In one order, whichever download came first.
        norm = math.sqrt(sum(squares[number] for number in sorted(squares)))
        if not norm < 1e100:  # also NaN; Offer.parse has the same limit
            return replace(offer, problem=log.NOT_FINITE)
        self.messages[offer.site, offer.step] = messages
        return replace(offer, norm=norm)

    async def _propose(self) -> Record:
        candidates = self._candidates()
        means = self._means(len(candidates))
        offers: list[Offer] = []

        async def check(candidate: tuple[str, int]) -> None:
            offers.append(await self._check(*candidate, whole=not means))

        await each(check, candidates, min(OFFERS_AT_ONCE, len(candidates)))
        stopped, parent, found = await asyncio.gather(
            stopping.is_requested(self.client),
            read_record(self.client, self.parent.step),
            read_record(self.client, self.step),
        )
        parent = parent or await self._missing_parent()
        if parent.digest != self.parent.digest:
            raise ForkError(self.client.store.url, self.parent.step)
        if found is not None:
            return found
        content = self._proposal(offers, means, stopped).encode()
        return parse_record(await self.member.decide(at("rounds", self.step), content))

    async def _missing_parent(self) -> Record:
        """Wait for the record before, which this site has read: a store that lacks it is away, not forked."""
        client, slept = self.client, 0.0
        wait = Reminder(client.warn)
        while (parent := await read_record(client, self.parent.step, expected=True)) is None:
            if slept > client.timeout:
                raise as_refusal(
                    TimeoutError(
                        f"{client.store.url}: {at('rounds', self.parent.step)} is gone; restore it, and start again"
                    )
                )
            wait.remind(f"{at('rounds', self.parent.step)}, which is not found")
            await asyncio.sleep(pause := min(0.2 + slept / 2, 10.0))
            slept += pause
        return parent

    def _proposal(self, offers: Sequence[Offer], means: bool, stopped: bool) -> Record:
        layout, parent = self.member.layout, self.parent
        on_time = [offer for offer in offers if offer.step == self.step]
        late = [offer for offer in offers if offer.step != self.step and (offer.samples or offer.problem)]
        listed = closing.weighed([*on_time, *late], self.step, self.round.period)
        if layout.fitted and any(offer.reached >= self.step for offer in on_time):  # a run ends with the plain mean
            listed = closing.stretched(listed)
        counted = [offer for offer in listed if offer.weight]
        present = [offer for offer in counted if offer.step == self.step]
        means = means and not any(offer.written for offer in counted)  # means would round written weights
        sizes = [p.mean_bytes if means else sum(p.of(offer).nbytes for offer in counted) for p in self.pieces]
        returning = next((offer for offer in on_time if offer.returns and not offer.problem), None)
        if returning is not None and returning.share:
            sizes.append(layout.snapshot_bytes)
        rounds, nbytes = parent.tail_rounds + 1, parent.tail_bytes + sum(sizes)
        last = stopped or all(
            offer.done for offer in on_time if offer.problem != log.DAMAGED or offer.site == self.own.site
        )
        # New snapshots would delete the one that a site is downloading, and the rounds that it is about to replay.
        behind = bool(self.heartbeats.behind() - {offer.number for offer in on_time if offer.samples or offer.returns})
        due = last or (rounds >= closing.SNAPSHOT_ROUNDS and nbytes >= layout.snapshot_bytes and not behind)
        steps = [parent.reached, min(self.own.reached, self.step), *(offer.reached for offer in counted)]
        reached = max(steps if returning is None else [*steps, returning.reached])
        # The snapshot is left to the site with the fastest upload.
        writer = max(present or [self.own], key=lambda offer: offer.upload)
        record = Record(
            step=self.step,
            parent=parent.digest,
            offers=listed,
            reached=reached,
            step_seconds=closing.fastest(present),
            fingerprint=closing.common_fingerprint(on_time, len(self.own.fingerprint)),
            means=means and bool(counted),
            snapshot=writer.site if due else "",
            tail_rounds=0 if due else rounds,
            tail_bytes=0 if due else nbytes,
            last=last,
            stopped=stopped,
            time=round(time.time(), 1),
        )
        if self.member.format < 2:
            return record
        samples = parent.samples + sum(offer.samples for offer in counted) / layout.rounds_per_period
        if returning is not None:
            record = replace(record, returned=returning.site)
            samples += returning.samples_alone
        if layout.fitted:
            setting = layout.setting_after(parent)
            setting = fitting.choose(setting, layout.slots, present, record.step_seconds, reached, behind)
            record = replace(record, setting=setting)
        replicas = 1 if layout.fragments[0].sender.inner == "sgd" else closing.replicas(counted)
        return replace(record, samples=samples, replicas=replicas)


async def _first_of(future: asyncio.Future[None], pause: Awaitable[None]) -> None:
    """Pause, but no longer than until a future is done."""
    pausing = asyncio.ensure_future(pause)
    try:
        await asyncio.wait([future, pausing], return_when=asyncio.FIRST_COMPLETED)
    finally:
        pausing.cancel()

"""One round at one site, from its offer to the record: wait for the record, or propose it if no other site does."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Awaitable, Sequence

from lightning_dopt.errors import as_refusal
from lightning_dopt_command.store import log, stopping
from lightning_dopt_command.store.client import each, now, running
from lightning_dopt_command.store.log import (
    LEFT,
    SITE,
    ForkError,
    Offer,
    OfferKey,
    Record,
    at,
    number_of,
    parse_record,
    read_record,
)

from . import added, averaging, closing, fitting
from .closing import Quorum, Timing
from .heartbeats import Heartbeats
from .joining import WaitReminder, registered
from .member import Member, Messages
from .offers import OfferChecks
from .proposal import Proposal

FEW = 8
"""Up to this many sites, all download offers as they appear, so that none has to after the record."""
OFFERS_AT_ONCE = 32  # limits the open requests of a closer in a run of many sites
RETURN_SECONDS = 30.0
"""Time for which ``min_sites`` waits for sites that had ended before this one started: they may start again too."""


class Closer:
    """Waits for the record of a round. Sites try to propose it one after another, so a dead one costs one head start.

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
        self.member = member
        self.client = member.client
        self.options = member.options
        self.parent = parent
        self.own = own
        self.step = own.step
        self.timing = timing
        self.round = member.layout.round_after(parent)
        self.expected = closing.expected(parent)
        """The samples of the sites that the round waits for, by number."""
        if member.layout.fitted:
            for offer in parent.offers:
                if fitting.is_too_slow(offer.step_seconds, parent.step_seconds):
                    self.expected.pop(offer.number, None)
        self.idle = 0.0
        """Seconds for which this site has waited for the offers of others. They say nothing about its link."""
        self._idle_since: float | None = None
        self._offered = {own.site}
        self._left: set[int] = set()
        """Numbers of the sites that have said goodbye."""
        self._late: list[str] = []
        """The sites with an offer that has missed the last round of these fragments."""
        # A named closer may work in a synchronized folder, where the files of an offer appear in any order, and grow.
        patience = timing.grace if self.options.closer is not None else 0.0
        self._checks = OfferChecks(member, parent, own, self.round.pieces, messages, patience)

    async def record(self, uploaded: asyncio.Future[None]) -> Record:
        """Return the record of the round. This site proposes one only after its offer is ``uploaded``."""
        ways = [self._wait(uploaded)]
        if self.member.decides:
            ways.append(self._close(uploaded))
        with contextlib.closing(self._checks), running(*ways) as tasks:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            record = next(task for task in tasks if task in done).result()
            self._end_idle()
            # The result needs these pieces, and should not download them again.
            if not record.means:
                await self._checks.finish(record.counted)
            return record

    # ------------------------------------------------------------------ waiting for another closer

    async def _wait(self, uploaded: asyncio.Future[None]) -> Record:
        """Look for the record until some site has written it."""
        wait = WaitReminder(self.client.warn, max(30.0, self.timing.round + 2 * self.timing.grace))
        since = now()
        while (record := await read_record(self.client, self.step)) is None:
            if uploaded.done():
                wait.remind(self._describe_wait())
                uploaded.result()  # raises the error of the upload
                await self.client.store.changed(self.timing.pause(now() - since))
            else:
                wait.remind(f"its upload for step {self.step}")
                await asyncio.wait([uploaded], timeout=max(5.0, self.timing.pause(wait.waited)))
                since = now()
        return record

    def _describe_wait(self) -> str:
        if not self.member.decides:
            return f"the closer {self.options.closer!r} to close the round of step {self.step}"
        count = len(set(map(number_of, self._offered)))
        return f"the round of step {self.step}: it has seen {count} of the offers, min_sites={self.options.min_sites}"

    # ------------------------------------------------------------------ closing

    async def _close(self, uploaded: asyncio.Future[None]) -> Record:
        """Wait for the offers and for the sites that come before this one, and then propose the record."""
        if self.client.store.pushes:
            await self._expect_starters()
            if self._is_eager():
                await self._download_during(uploaded)
        # Another site's record cancels this task, but must not cancel the upload.
        await asyncio.shield(uploaded)
        await self._expect_starters()

        is_eager = self._is_eager()
        delay = self._delay(is_eager)
        # Most sites get the record during this sleep, and so never list the offers. The time is that of the others' uploads.
        if not (is_eager or self.client.store.pushes):
            self._idle_since = now()
            await asyncio.sleep(delay)
        began = now()
        await self._find_late()
        await self._wait_for_offers(began, delay, is_eager)
        if now() - began > self.timing.head_start:
            await self._find_late()
        return await self._propose()

    async def _expect_starters(self) -> None:
        """Expect the sites that begin or continue the run with this round, of which no record tells."""
        if not self.parent.offers and self.parent.step == self.member.start:
            self.expected = dict.fromkeys(await registered(self.client), 1.0)
        elif self.parent.step in self.member.openings:
            self.expected = dict.fromkeys(self.member.openings[self.parent.step].readers, 1.0)

    def _is_eager(self) -> bool:
        """Return whether this site downloads offers as they appear; see :data:`FEW`."""
        member, sites = self.member, len(self.expected)
        has_averagers = bool(averaging.averagers(member, self.parent.on_time.values()))
        if not self.parent.offers:
            has_averagers = self.client.store.pushes and member.founder is not None
        return sites <= FEW and not averaging.uses_means(member, self.round, sites, has_averagers)

    def _delay(self, is_eager: bool) -> float:
        """Return the seconds that this site leaves to those before it in the order of closers."""
        if self.options.closer is not None:
            return 0.0
        # Requests to a host cost nothing, so all try at once, and the site that is nearest to it wins.
        if self.client.store.pushes and (is_eager or self.member.hosts):
            return 0.0
        living = frozenset(self.expected.keys() - self.heartbeats.overdue(now()))
        order = closing.order(self.step, living)
        place = order.get(self.member.number, len(order))
        return self.timing.head_start * closing.head_starts(place)

    async def _download_during(self, uploaded: asyncio.Future[None]) -> None:
        """Download the offers of others during this site's upload, since the link carries both directions at once."""
        while not uploaded.done():
            await self._list_offers()
            for site in self._offered - {self.own.site}:
                self._checks.start(OfferKey(site, self.step), with_pieces=True)
            await _first_of(uploaded, self.client.store.changed(self.timing.poll))

    async def _wait_for_offers(self, began: float, delay: float, is_eager: bool) -> None:
        """Return ``delay`` seconds after the round may close, or when a run that lacks ``min_sites`` is asked to stop."""
        timing = self.timing
        min_sites = self.options.min_sites
        # A site that has ended within the round has offered before the others are due.
        seconds_early = max(self.step - self.own.reached, 0) * self.own.step_seconds
        quorum = Quorum(self.options, timing, began + seconds_early)
        propose_at = math.inf
        while now() < propose_at:
            await self._list_offers()
            if is_eager:
                for key in self._candidates():
                    self._checks.start(key, with_pieces=True)
            offered = set(map(number_of, self._offered))
            if len(offered) < min_sites and (self.member.ended or now() - began >= timing.head_start):
                quorum.ended = await self._find_ended(offered, now() - began)
            has_min_sites = len(offered | quorum.ended) >= min_sites

            is_open = propose_at == math.inf
            if is_open and await self._may_close(quorum, offered):
                self._end_idle()
                propose_at = now() + delay
            elif not has_min_sites and now() - began > timing.grace and await stopping.is_requested(self.client):
                return
            elif is_open and self._idle_since is None:
                self._idle_since = now()

            pause = min(timing.pause(now() - began), propose_at - now())
            # After a longer pause, the next site in the order would be closing the round as well.
            if has_min_sites:
                pause = min(pause, timing.head_start)
            await self.client.store.changed(max(0.0, pause))

    async def _may_close(self, quorum: Quorum, offered: set[int]) -> bool:
        away = self._left | quorum.ended
        waits_for = {number: samples for number, samples in self.expected.items() if number not in away}
        if quorum.met(waits_for, offered, now()):
            return True
        # Dead sites get no grace. They still count for the quorum, since it may be this site that is cut off.
        return quorum.reached and await self.heartbeats.are_dead(waits_for.keys() - offered)

    def _end_idle(self) -> None:
        if self._idle_since is not None:
            self.idle = now() - self._idle_since
            self._idle_since = None

    async def _propose(self) -> Record:
        """Check the offers, try to create the record, and return the one that all sites read."""
        candidates = self._candidates()
        offers = await self._checked(candidates, with_pieces=False)
        chosen = averaging.averagers(self.member, (offer for offer in offers if offer.step == self.step))
        means = averaging.uses_means(self.member, self.round, len(candidates), bool(chosen), offers)
        # With means, the site that averages a piece checks it.
        if not means:
            offers = await self._checked(candidates, with_pieces=True)
        # The parent is read again to notice a store that has let another site overwrite it.
        stopped, parent, existing = await asyncio.gather(
            stopping.is_requested(self.client),
            read_record(self.client, self.parent.step),
            read_record(self.client, self.step),
        )
        if parent is None:
            parent = await self._wait_for_parent()
        if parent.digest != self.parent.digest:
            raise ForkError(self.client.store.url, self.parent.step)
        if existing is not None:
            return existing
        proposal = Proposal(
            self.member, self.parent, self.own, offers, self.heartbeats.behind(), self.heartbeats.asking()
        )
        content = proposal.record(means, stopped, time.time()).encode()
        return parse_record(await self.member.decide(at("rounds", self.step), content))

    async def _checked(self, keys: Sequence[OfferKey], with_pieces: bool) -> list[Offer]:
        offers: list[Offer] = []

        async def check(key: OfferKey) -> None:
            offers.append(await self._checks.start(key, with_pieces))

        await each(check, keys, min(OFFERS_AT_ONCE, len(keys)))
        return offers

    async def _wait_for_parent(self) -> Record:
        """Wait for the previous record. This site has read it before, so a store that lacks it is away, not forked."""
        client = self.client
        key = at("rounds", self.parent.step)
        wait = WaitReminder(client.warn)
        while (parent := await read_record(client, self.parent.step, expected=True)) is None:
            if wait.slept > client.timeout:
                raise as_refusal(TimeoutError(f"{client.store.url}: {key} is gone; restore it, and start again"))
            wait.remind(f"{key}, which is not found")
            await wait.sleep(min(0.2 + wait.slept / 2, 10.0))
        return parent

    # ------------------------------------------------------------------ which sites take part

    def _candidates(self) -> list[OfferKey]:
        """Return the offers that the record may count."""
        on_time = [OfferKey(site, self.step) for site in sorted(self._offered)]
        late = [OfferKey(site, self.round.earlier) for site in self._late]
        return on_time + late

    async def _list_offers(self) -> None:
        names = await self.client.names(at("offers", self.step))
        self._offered |= {name for name in names if name not in self._offered and SITE.fullmatch(name)}
        self._left |= {number_of(site) for site in _goodbyes(names) if SITE.fullmatch(site)}

    async def _find_ended(self, offered: set[int], waited: float) -> set[int]:
        """Return the numbers of the sites that have ended, which ``min_sites`` does not wait for."""
        member = self.member
        if waited > RETURN_SECONDS:
            member.ended_before.clear()
        names = [name for name in await self.client.names(log.ENDED) if name not in member.ended_before]
        ended = {number_of(name) for name in names if SITE.fullmatch(name)} - offered
        if ended - member.ended:
            self.client.warn(f"min_sites={self.options.min_sites} no longer waits for the {len(ended)} that have ended")
        member.ended = ended
        return ended

    async def _find_late(self) -> None:
        """Expect the sites that missed the previous round, and find the offers that missed the last one of these fragments."""
        layout = self.member.layout
        fewest_samples = min(self.expected.values(), default=1.0)
        # With a single fragment these are one round, which is listed once.
        for step in sorted({self.parent.step, self.round.earlier}):
            record = await self._closed_round(step)
            if record is None:
                continue
            names = await self.client.names(at("offers", step))
            missed = [name for name in names if name not in record.on_time and SITE.fullmatch(name)]
            # Fitted rounds do not wait for such a site; they grow for it instead.
            if step == self.parent.step and not layout.fitted:
                left = _goodbyes(names)
                self.expected = {number_of(site): fewest_samples for site in missed if site not in left} | self.expected
            # Robust rules have no weights, so a late offer would give its site two votes.
            if step == self.round.earlier and not layout.robust and not added.added_since(self.round.fragments, step):
                counted = {offer.number for offer in record.on_time.values() if offer.weight}
                self._late = [site for site in missed if number_of(site) not in counted]
                self._checks.missed_record = record

    async def _closed_round(self, step: int) -> Record | None:
        """Return the record of an earlier round; ``None`` if the run had no round at that step."""
        if step <= self.member.start:
            return None
        if step == self.parent.step:
            return self.parent
        return await read_record(self.client, step)


def _goodbyes(names: Sequence[str]) -> set[str]:
    """Return the sites that have left, from a listing of offers."""
    return {name.removesuffix(LEFT) for name in names if name.endswith(LEFT)}


async def _first_of(future: asyncio.Future[None], pause: Awaitable[None]) -> None:
    """Pause, but no longer than until a future is done."""
    with running(pause) as (pausing,):
        await asyncio.wait([future, pausing], return_when=asyncio.FIRST_COMPLETED)

"""The speed of a site against the run: which steps it skips, so that no round waits for it."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable
from statistics import median, median_high

from . import log
from .closing import BEATING_SITES, Timing
from .heartbeats import Heartbeats
from .history import History
from .log import Offer, at, read_record
from .tasks import Tasks

SLACK = 1.1
"""A site that is slower than the fastest by less than this factor takes all steps."""
_UNKNOWN_ROUND = 20.0
"""Seconds that are assumed for a round before any step was measured."""


class Pace:
    """Measures the steps of a site, and looks out for sites that are ahead of it.

    Args:
        history: History of this site.
        heartbeats: Heartbeats of the run.
        tasks: Background tasks of this site.
        step: Returns the step of the run that this site has reached.
    """

    def __init__(self, history: History, heartbeats: Heartbeats, tasks: Tasks, step: Callable[[], int]) -> None:
        self.history, self.heartbeats, self.tasks, self.step = history, heartbeats, tasks, step
        self.member, self.client = history.member, history.client
        self.upload_rate = 0.0
        """Bytes per second of this site's last upload."""
        self.offered = -1
        """The step of this site's last offer that is in the store."""
        self._seconds: deque[float] = deque(maxlen=min(max(self.member.layout.period, 5), 100))
        self._stride = 1.0
        self._watch: asyncio.Future[None] | None = None
        self._search: asyncio.Future[None] | None = None
        self._lag = 0
        """Steps that the others were found ahead in this round, and that this site has not skipped yet."""

    def stepped(self, seconds: float) -> None:
        """Note the time of an optimizer step."""
        self._seconds.append(seconds)

    @property
    def has_stepped(self) -> bool:
        """Whether this site has taken a step since it joined."""
        return bool(self._seconds)

    @property
    def step_seconds(self) -> float:
        """The median time of this site's steps; 0 before the first."""
        return median(self._seconds.copy()) if self._seconds else 0.0  # training appends in another thread

    def timing(self) -> Timing:
        """Return the polling intervals and the grace period of the next round."""
        head, step = self.history.head, self.history.next_step
        seconds = (head.step_seconds or self.step_seconds) * (step - head.step)
        rates = [offer.upload for offer in head.counted if offer.upload] or [self.upload_rate or math.inf]
        upload = sum(piece.nbytes for piece in self.member.layout.pieces(step)) / median_high(rates)
        return Timing.of(seconds, len(head.offers), self.member.options.grace, upload)

    def beat(self) -> float:
        """Return the time until this site's next heartbeat."""
        step, seconds = self.history.next_step, self.history.head.step_seconds or self.step_seconds
        if self.offered >= step:
            step = self.member.layout.after(step)
        return self.timing().beat(max(step - self.step(), 0) * seconds if seconds else _UNKNOWN_ROUND / 4)

    def skips(self, left: int) -> int:
        """Return the number of steps to skip now, of those that are ``left`` until the next sync.

        A slow site spreads as many steps over a round as fit into it. If the round has closed, it takes only one more.
        """
        if not self.member.options.pace:
            return 0
        lag = max(min(self._lag, left - 1), 0)
        self._lag -= lag
        left -= lag
        closed = self._watch is not None and self._watch.done()
        takes = 1 if closed else max(1, math.floor(left / self._stride + 1e-9))
        return lag + max(left - 1 - math.ceil((takes - 1) * self._stride - 1e-9), 0)

    def compare(self, own: Offer | None) -> None:
        """Compare this site's speed with that of the last record, which has the site's ``own`` offer if that was on time."""
        fastest = self.history.head.step_seconds
        seconds = own.step_seconds if own is not None else self.step_seconds  # best measured in the same round
        ratio = seconds / fastest if fastest else 1.0
        self._stride = ratio if ratio > SLACK else 1.0

    def watch(self, joins: bool = False, late: bool = False) -> None:
        """Look out for the end of the next round during training, in case this site is behind the others.

        Args:
            joins: Whether this site begins within a round. It then looks for the offers of the others, who need not wait for it.
            late: Whether this site was late for the last round. Then, and if it joins, it skips to the step of the others.
        """
        if not self.member.options.pace:
            return
        self._watch = self.tasks.spawn(self._end_of_round(self.history.next_step, joins))
        if (joins or late) and self.history.head.step_seconds and self.heartbeats_wanted():
            self._search = self.tasks.spawn(self._find_others())

    def heartbeats_wanted(self) -> bool:
        """Return whether sites write heartbeats now. Files of a synchronized folder appear too irregularly."""
        # Before a record has counted the sites, only this site's own number tells how many there are.
        may_be_many = not self.history.head.offers and self.member.number >= BEATING_SITES
        return self.member.options.closer is None and self.timing().beats and not may_be_many

    def rest(self) -> None:
        """Stop looking out, because this site has reached the end of the round."""
        for task in (self._watch, self._search):
            if task is not None:
                task.cancel()
        self._watch = self._search = None
        self._lag = 0

    async def _end_of_round(self, step: int, joins: bool) -> None:
        member = self.member
        while True:
            timing = self.timing()
            await asyncio.sleep(
                max((timing.round or _UNKNOWN_ROUND) / (20 if joins else 4), timing.poll * (1 if joins else 10))
            )
            if joins:
                offered = filter(log.SITE.fullmatch, await self.client.names(at("offers", step)))
                is_first = self.history.head.step == member.start  # no speeds are known
                nearly_done = is_first and 4 * (step - self.step()) <= member.layout.period
                if not nearly_done and any(log.number_of(site) != member.number for site in offered):
                    return
            elif await read_record(self.client, step) is not None:
                return

    async def _find_others(self) -> None:
        """Wait for a new heartbeat: one that is in the store already may be that of a dead site."""
        pause = self.timing().beat() / 2
        await self.heartbeats.look()
        while True:
            await asyncio.sleep(pause)
            if new := await self.heartbeats.look():
                since = math.ceil(pause / self.history.head.step_seconds)
                self._lag = max(max(beat.step for beat in new) + since - self.step(), 0)
                return

"""The speed of a site against the run: which steps it skips, so that no round waits for it."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from statistics import median, median_high

from lightning_dopt.sync.ladder import BITS, FRAGMENTS, INTERVALS
from lightning_dopt_command.store import log
from lightning_dopt_command.store.client import now
from lightning_dopt_command.store.log import Offer, at, read_record

from . import data_sets, fitting
from .closing import BEATING_SITES, SLACK, Timing
from .fragments import LARGEST
from .heartbeats import BEHIND_SILENCE, Heartbeats
from .history import History
from .tasks import Tasks

MARGIN = 1.04
"""In fitted rounds a slow site takes itself for slower by this factor. So it drifts ahead, and waits instead of the fast ones."""
HOPELESS = 8
"""Rounds of the greatest length that a site may miss, before it stops asking for long rounds."""
ADVICE_FACTOR, ADVICE_ROUNDS = 2.0, 16
"""A site that is slower than the fastest by this factor, for so many rounds in a row, advises a smaller batch."""
_SURE_STEPS = 5  # their median is not that of a first step, which compiles the model
_UNKNOWN_ROUND = 20.0
"""Seconds that are assumed for a round before any step was measured."""


def _stride_at(ratio: float) -> float:
    return ratio if ratio > SLACK else 1.0


class Pace:
    """Measures the steps of a site, and looks out for sites that are ahead of it.

    Args:
        history: History of this site.
        heartbeats: Heartbeats of the run.
        tasks: Background tasks of this site.
        step: Returns the step of the run that this site has reached.
    """

    def __init__(self, history: History, heartbeats: Heartbeats, tasks: Tasks, step: Callable[[], int]) -> None:
        self.history = history
        self.heartbeats = heartbeats
        self.tasks = tasks
        self.step = step
        self.member = history.member
        self.client = history.client
        self.upload_rate = 0.0
        """Bytes per second of this site's last upload."""
        self.download_rate = 0.0
        """The same for the changes or means of its last round; 0 if other downloads have shared the line."""
        self.uploads: deque[tuple[int, float]] = deque(maxlen=16)
        """Bytes and seconds of its last uploads."""
        self.offered = -1
        """The step of this site's last offer that is in the store."""
        self.requests: deque[float] = deque(maxlen=3)
        """Seconds of this site's last small requests."""
        self.encoding = 0.0
        """Seconds for which it has encoded its last change, in the background."""
        self._stalls: deque[float] = deque(maxlen=2)
        """Seconds for which training has waited for the arithmetic of the last send and the last apply."""
        self.byte_seconds = 0.0
        """Seconds for which a byte of its last change has kept the link busy, without the time of the requests."""
        self.is_alone = False
        """Whether this site has given up waiting for the store. The round that it was in says nothing about its link."""
        self._latency = self._transfer = 0.0
        self._byte_times: deque[float] = deque(maxlen=FRAGMENTS)
        self._seconds: deque[float] = deque(maxlen=min(max(self.member.layout.period, 5), 100))
        self._stride = 1.0
        """Steps that the fastest site takes during one of this site."""
        self._has_compared = False
        self._owed = 0.0
        """Steps of the run that have passed during this site's steps, and that it has not skipped yet."""
        self._hurries = False
        """Whether this site skips all but one step before its next fitted round, in order to catch up."""
        self._missed = 0
        """Rounds of the greatest length that it has missed since it was last on time."""
        self._slow_rounds = 0
        self._watch: asyncio.Future[None] | None = None
        """Ends when other sites have reached the end of the round."""
        self._search: asyncio.Future[None] | None = None
        self._lag = 0
        """Steps that the others were found ahead in this round, and that this site has not skipped yet."""

    def stepped(self, seconds: float) -> None:
        """Note the time of an optimizer step."""
        self._seconds.append(seconds)

    @contextmanager
    def computing(self) -> Iterator[None]:
        """Time arithmetic of a round that training waits for."""
        began = now()
        yield
        self._stalls.append(now() - began)

    @contextmanager
    def downloading(self) -> Iterator[None]:
        """Measure :attr:`download_rate` during a round."""
        member = self.member
        seconds, nbytes, received = member.downloads.seconds, member.downloaded, self.client.traffic.received
        yield
        seconds = member.downloads.seconds - seconds
        nbytes = member.downloaded - nbytes
        is_shared = self.client.traffic.received - received > nbytes + LARGEST
        self.download_rate = 0.0 if is_shared or self.is_alone or not seconds else nbytes / seconds

    @property
    def computing_seconds(self) -> float:
        """Seconds that the arithmetic of the last round has taken, during training and while it waited."""
        return self.encoding + sum(self._stalls)

    @property
    def has_stepped(self) -> bool:
        """Whether this site has taken a step since it joined."""
        return bool(self._seconds)

    @property
    def step_seconds(self) -> float:
        """The median time of this site's steps; 0 before the first."""
        if not self._seconds:
            return 0.0
        # The times are copied, since training appends to them in another thread.
        return median(self._seconds.copy())

    @property
    def offers_ahead(self) -> bool:
        """Whether this site is slow, and offers before each step in the rounds that the run reaches during that step."""
        is_paced = self.member.layout.fitted and self.member.options.pace
        return is_paced and 1.0 < self._stride <= fitting.SLOWEST

    @property
    def is_left_behind(self) -> bool:
        """Whether this site is known to be so slow that no round waits for it."""
        is_paced = self.member.layout.fitted and self.member.options.pace
        return is_paced and self._stride > fitting.SLOWEST and len(self._seconds) >= _SURE_STEPS

    @property
    def stride(self) -> int:
        """Steps of the run that pass during the next step of this site, in fitted rounds."""
        return math.floor(self._owed_after_a_step())

    @property
    def share(self) -> float:
        """The share of the run's steps that this site has time for."""
        if self.offers_ahead:
            return 1 / (MARGIN * self._stride)
        # A newcomer that claimed the fastest site's speed would get a share of the epoch that it cannot read.
        stride = self._stride if self._has_compared else _stride_at(self._ratio(self.step_seconds))
        return 1 / stride if self.member.options.pace else 1.0

    def _ratio(self, seconds: float) -> float:
        """Return a step's time in those of the fastest site of the last record."""
        fastest = self.history.head.step_seconds
        return seconds / fastest if fastest else 1.0

    def _owed_after_a_step(self) -> float:
        stride = MARGIN * self._stride
        return min(self._owed + stride, 2 * stride)

    def travelled(self, seconds: float, on_link: float, nbytes: int, bits: int) -> None:
        """Note the times of a round, from the send to the result, and without the wait for other sites.

        Args:
            seconds: The whole time.
            on_link: The part in which pieces were on their way.
            nbytes: Length of this site's pieces.
            bits: Their bits for each value.
        """
        if self.is_alone:
            return
        request = min(self.requests, default=0.0)
        bulk = min(max(on_link - 2 * request, 0.0), seconds)  # one request up, and one down
        # A busy processor delays some transfers. Fewer bits would not help there, so only the best recent rate counts.
        self._byte_times.append(bulk / nbytes)
        bulk = min(self._byte_times) * nbytes
        self._latency = max(seconds - bulk, request, 1e-6)
        self._transfer = bulk / bits
        self.byte_seconds = bulk / nbytes

    def with_times(self, offer: Offer) -> Offer:
        """Add to an offer the times that fitted rounds follow."""
        # On a link that keeps failing, any round may meet an interruption, and training should continue through it.
        delay = max(self._latency, self.client.interruption())
        latency, transfer, encoding = (round(time, 6) for time in (delay, self._transfer, self.computing_seconds))
        return replace(offer, latency=latency, transfer=transfer, encoding=encoding)

    def timing(self) -> Timing:
        """Return the polling intervals and the grace period of the next round."""
        head = self.history.head
        due = self.history.round
        step_seconds = head.step_seconds or self.step_seconds
        seconds = step_seconds * (due.step - max(head.step, head.reached))
        rates = [offer.upload for offer in head.counted if offer.upload]
        if not rates:
            rates = [self.upload_rate or math.inf]
        grace = self.member.options.grace
        timing = Timing.of(seconds, len(head.offers), grace, due.nbytes / median_high(rates))
        # The fast sites are then early by up to a round.
        if grace is None and data_sets.waits_for(head) is not None:
            timing = replace(timing, grace=timing.grace + timing.round)
        if not self.member.layout.fitted or grace is not None:
            return timing
        # A site may be ahead by the overlap, and loses nothing in it. A slow one can only offer between two of its steps.
        steps = [
            offer.step_seconds for offer in head.offers if not fitting.is_too_slow(offer.step_seconds, step_seconds)
        ]
        slowest = max(steps, default=0.0)
        grace = timing.grace + due.delay * step_seconds + slowest - min(steps, default=0.0)
        # The first and the last changes of a large model take longer to upload than a round lasts.
        return replace(timing, grace=grace + max(BITS) * self.member.home_transfer)

    def beat(self) -> float:
        """Return the time until this site's next heartbeat."""
        step_seconds = self.history.head.step_seconds or self.step_seconds
        if not step_seconds:
            return self.timing().beat(_UNKNOWN_ROUND / 4)
        due = self.history.round
        next_offer = due.step
        if self.offered >= due.step:
            next_offer = due.following
        return self.timing().beat(max(next_offer - self.step(), 0) * step_seconds)

    def skips(self, left: int) -> int:
        """Return the number of steps to skip now, of those that are ``left`` until the next sync.

        A slow site spreads as many steps over a round as fit into it. If the round has closed, it takes only one more.
        """
        if not self.member.options.pace:
            return 0
        if self.member.layout.fitted:
            return self._fitted_skips(left)
        lag = max(min(self._lag, left - 1), 0)
        self._lag -= lag
        left -= lag
        has_closed = self._watch is not None and self._watch.done()
        if has_closed:
            return lag + max(left - 1, 0)
        own_steps = max(1, math.floor(left / self._stride + 1e-9))
        # The site takes one step now, and keeps a stride of the run's steps for each of its later ones.
        reserved = math.ceil((own_steps - 1) * self._stride - 1e-9)
        return lag + max(left - 1 - reserved, 0)

    def _fitted_skips(self, left: int) -> int:
        """Return the steps to skip in fitted rounds. Fractions, and steps that cannot be skipped now, are carried over."""
        if self._hurries:
            return max(left - 1, 0)
        if self._stride == 1.0:
            self._owed = 0.0
            return 0
        self._owed = self._owed_after_a_step()
        passed = max(min(math.floor(self._owed), left), 1)
        self._owed -= passed
        return passed - 1

    def compare(self, own: Offer | None) -> None:
        """Compare this site's speed with that of the last record, which has the site's ``own`` offer if that was on time."""
        # The offer's time was measured in the same round as that of the fastest site.
        seconds = self.step_seconds if own is None else own.step_seconds
        ratio = self._ratio(seconds)
        self._stride = _stride_at(ratio)
        self._has_compared = seconds > 0
        is_awaited = data_sets.waits_for(self.history.head) is not None
        if self.member.layout.fitted and self.member.options.pace and not is_awaited:
            self._advise(ratio)

    def _advise(self, ratio: float) -> None:
        """Advise a smaller batch, once, when this site has been slower than the fastest for long enough."""
        if self._slow_rounds >= ADVICE_ROUNDS:
            return
        if self.is_left_behind:
            # Such a site takes part in few rounds, so it is told at once.
            self._slow_rounds = ADVICE_ROUNDS
        elif ratio >= ADVICE_FACTOR:
            self._slow_rounds += 1
        else:
            self._slow_rounds = 0
        if self._slow_rounds < ADVICE_ROUNDS:
            return
        slower = f"its steps take {ratio:.1f} times as long as those of the fastest machine"
        if ratio > fitting.SLOWEST:
            self.client.warn(f"{slower}, so no round waits for it, and it adds nothing; let it leave the run")
        else:
            self.client.say(
                f"{slower}, so it skips some; to keep its changes fresh, give it 1/{round(ratio)} of its batch size"
            )

    def falls_behind(self) -> None:
        """Ask for longer rounds, unless they would not help, or would cost the run more than this site adds."""
        head = self.history.head
        if head.setting is not None and head.setting.interval == INTERVALS[-1]:
            self._missed += 1
        is_hopeless = self._missed > HOPELESS or fitting.is_too_slow(self.step_seconds, head.step_seconds)
        self.heartbeats.is_behind = self.member.layout.fitted and not is_hopeless

    def keeps_up(self) -> None:
        """Stop asking for longer rounds, because a change of this site has come on time."""
        self.heartbeats.is_behind = False
        self._missed = 0

    def watch(self, joins: bool = False, late: bool = False) -> None:
        """Look out for the end of the next round during training, in case this site is behind the others.

        Args:
            joins: Whether this site begins within a round. It then looks for the offers of the others, who need not wait for it.
            late: Whether this site was late for the last round. Then, and if it joins, it skips to the step of the others.
        """
        # Fitted rounds are too short to look for the others, so a site that is behind offers after one step.
        if self.member.layout.fitted:
            head = self.history.head
            is_behind = late or (joins and head.step > self.member.start)
            # Steps may be skipped only if another site takes them.
            has_company = any(offer.number != self.member.number and not offer.done for offer in head.offers)
            if is_behind and has_company and not head.last:
                self._hurries = late or self.heartbeats.has_heard_others
                self._search = self.tasks.spawn(self._bound_the_step())
                if not self._hurries:
                    self._watch = self.tasks.spawn(self._hurry_if_others_train())
            elif is_behind:
                self.keeps_up()
            return
        if not self.member.options.pace:
            return
        if joins:
            self._watch = self.tasks.spawn(self._until_others_offer(self.history.round.step))
        else:
            self._watch = self.tasks.spawn(self._until_closed(self.history.round.step))
        if (joins or late) and self.history.head.step_seconds and self.heartbeats_wanted():
            self._search = self.tasks.spawn(self._find_others())

    def heartbeats_wanted(self) -> bool:
        """Return whether sites write heartbeats now. Files of a synchronized folder appear too irregularly."""
        # Before a record has counted the sites, only this site's own number tells how many there are.
        may_be_many = not self.history.head.offers and self.member.number >= BEATING_SITES
        return self.member.options.closer is None and self.timing().beats and not may_be_many

    def stop_watching(self) -> None:
        """Stop looking out, because this site has reached the end of the round."""
        for task in (self._watch, self._search):
            if task is not None:
                task.cancel()
        self._watch = self._search = None
        self._lag = 0
        self._hurries = False

    async def _bound_the_step(self) -> None:
        """Stop asking for long rounds during a step that takes very long, as one that compiles the model does."""
        await asyncio.sleep(max(BEHIND_SILENCE, fitting.SLOWEST * self.history.head.step_seconds))
        self.heartbeats.is_behind = False

    async def _hurry_if_others_train(self) -> None:
        """Hurry once the sites of the last record show that they are alive. All may have died since."""
        offers = at("offers", self.history.round.step)
        while True:
            offered = filter(log.SITE.fullmatch, await self.client.names(offers))
            if self.heartbeats.has_heard_others or any(log.number_of(site) != self.member.number for site in offered):
                self._hurries = True
                return
            await asyncio.sleep(max(self.timing().round / 20, self.timing().poll))

    async def _until_closed(self, step: int) -> None:
        """Return when the round at a step has a record."""
        while True:
            timing = self.timing()
            await asyncio.sleep(max((timing.round or _UNKNOWN_ROUND) / 4, 10 * timing.poll))
            if await read_record(self.client, step) is not None:
                return

    async def _until_others_offer(self, step: int) -> None:
        """Return when another site has offered for the round at a step."""
        member = self.member
        while True:
            timing = self.timing()
            await asyncio.sleep(max((timing.round or _UNKNOWN_ROUND) / 20, timing.poll))
            offered = filter(log.SITE.fullmatch, await self.client.names(at("offers", step)))
            # No speeds are known in the first round. A site that is in its last quarter takes all steps.
            is_first = self.history.head.step == member.start
            nearly_done = is_first and 4 * (step - self.step()) <= member.layout.period
            if not nearly_done and any(log.number_of(site) != member.number for site in offered):
                return

    async def _find_others(self) -> None:
        """Find how far the others are ahead, by a new heartbeat: one that is in the store may be that of a dead site."""
        pause = self.timing().beat() / 2
        await self.heartbeats.look()
        while True:
            await asyncio.sleep(pause)
            if new := await self.heartbeats.look():
                since = math.ceil(pause / self.history.head.step_seconds)
                self._lag = max(max(beat.step for beat in new) + since - self.step(), 0)
                return

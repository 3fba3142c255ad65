"""The rounds that a site takes through the store: when it sends a fragment, and how it applies the result.

Training waits for everything in this file. :mod:`.sender` has the part between send and apply, which runs in the background.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain, islice, takewhile

from torch import Tensor

from lightning_dopt.sync.apply import Lerp
from lightning_dopt.sync.ladder import BITS, Rung
from lightning_dopt_command.store.log import Offer, Record

from . import pooling
from .anchors import fingerprint
from .capacity import LineNotice, PayoffNotice
from .data_sets import DataSetNotice
from .features.base import SiteFeature
from .fragments import FlatFragment
from .freezing import Freezing
from .layout import Round
from .live import FragmentWork, Live
from .pace import Pace
from .patience import Patience
from .sender import OfferSender, Outcome
from .snapshot_writer import SnapshotWriter
from .standing import Company, Standing
from .steps import StepCounter

LONGEST_TAIL = 180.0
"""Seconds that the last changes of a site may take in 4 bits. Beyond that they have the bits of the rounds before."""


@dataclass
class PendingRound:
    """A round that this site has begun, and has not applied."""

    fragments: list[FlatFragment]
    work: FragmentWork
    sent: dict[FlatFragment, Tensor] | None
    """The values that were sent, if their merge needs them; ``None`` if the offer only says that this site is there."""
    outcome: asyncio.Future[Outcome | None]
    """``None`` if the offer was made ahead of its round, and then withdrawn."""
    still: tuple[int, ...] = ()
    """See :attr:`Offer.still`."""
    step: int = -1
    """That of the offer, if it has a change."""


class StoreRounds:
    """Sends and applies the rounds of a site. Its coroutines raise :class:`~.patience.SilentStoreError` if the store stays silent.

    Args:
        counter: The steps of this site.
        live: The live tensors.
        pace: Pace of this site, with its history and its tasks.
        standing: Follows this site's offers.
        features: The features of the site.
    """

    def __init__(
        self, counter: StepCounter, live: Live, pace: Pace, standing: Standing, features: Sequence[SiteFeature]
    ) -> None:
        self.counter = counter
        self.live = live
        self.pace = pace
        self.standing = standing
        self.history = pace.history
        self.member = pace.member
        self.client = pace.client
        self.layout = pace.member.layout
        self.features = features
        standing.fitted = self.layout.fitted
        self.company = Company(self.member.number, self.layout.rounds_per_period, self.client.say, self.member.founder)
        self.sender = OfferSender(pace, standing, features)
        self.snapshots = SnapshotWriter(pace.history, pace.tasks)
        self.patience = Patience(pace)
        self.freezing = Freezing(pace.history, pace.tasks)
        self.wrote_as_newcomer = False
        """See :attr:`Offer.newcomer`."""
        self.pending: deque[PendingRound] = deque()
        """Oldest first. Only a slow site has several."""
        self._payoff = PayoffNotice(pace)
        self._lines = LineNotice(pace)
        self._data_sets = DataSetNotice(self.client.say, self.client.warn)
        self._announced_rung: Rung | None = None

    @property
    def ended(self) -> bool:
        """Whether there is nothing left to train."""
        return self.counter.step >= self.counter.end or self.history.stopped

    @property
    def next_event(self) -> int:
        """The step at which this site applies its oldest pending round, or else sends the next."""
        due = self.history.round
        if self.pending:
            return due.step + due.delay
        return due.step

    async def take_due(self) -> None:
        """Apply the pending rounds that are due, and then send those that are."""
        while self.pending and self._applies_now():
            await self._apply()
        while not self.pending and self.counter.step >= self.history.round.step and not self.history.stopped:
            due = self.history.round
            await self._send(due)
            if not due.delay:
                await self._apply()
        # A slow site cannot offer during its next step. It offers now, so that rounds stay as short as without it.
        if self.pace.offers_ahead and not self.ended:
            for due in self._rounds_during_next_step():
                await self._send(due)

    async def take_last(self) -> None:
        """Apply all pending rounds, and take part in the next round of each fragment that has changed since."""
        while self.pending:
            await self._apply()
        while not self.history.stopped and self._needs_further_round():
            await self._send(self.history.round)
            await self._apply()

    # ------------------------------------------------------------------ send

    async def _send(self, due: Round) -> None:
        """Begin the next round that is not pending."""
        self.pace.stop_watching()
        self.member.frozen = list(self.freezing.frozen)
        fragments = due.fragments
        if any(pending.fragments == fragments for pending in self.pending):
            # The last change of these fragments is still pending, so this offer only says that the site is there.
            outcome = self._start(self.sender.with_features(self._offer(due, FragmentWork(), ())), {})
            self.pending.append(PendingRound(fragments, FragmentWork(), None, outcome))
            return

        with self.pace.computing():
            await self._own_steps(due)
            work = self._take_work(due)
            anchors = [self.history.anchors[fragment] for fragment in fragments]
            # These are copies, since training continues while they are encoded.
            values = {
                anchor.fragment: await self.live.read(anchor.fragment, anchor.values.device) for anchor in anchors
            }
            anchor_values = fingerprint(anchors)
        offer = self._offer(due, work, anchor_values)
        sent = {fragment: flat for fragment, flat in values.items() if fragment.merge.needs_sent}
        offer = replace(offer, still=self.freezing.still(values, self.history.anchors))
        if self.layout.plan.pools and not work.written:
            steps = [await self.live.take_gradients(fragment, flat, due.period) for fragment, flat in values.items()]
            offer = pooling.with_steps(offer, chain(*steps))
        if not self.ended:
            await self.freezing.follow_run()
            offer = replace(offer, adds=self.freezing.can_add(may_wait=not self.pending))
        offer = self.sender.with_features(offer, fragments)
        self.pending.append(PendingRound(fragments, work, sent, self._start(offer, values), offer.still, offer.step))

    async def _own_steps(self, due: Round) -> None:
        in_flight = {fragment for pending in self.pending for fragment in pending.fragments}
        at_rest = [anchor for fragment, anchor in self.history.anchors.items() if fragment not in in_flight]
        for anchor in at_rest:
            anchor.move_to(anchor.fragment.state_device)
        # The last change of a run is averaged as it is.
        if not (self.ended and self.counter.step < due.step):
            await self.live.own_steps(at_rest, due)

    def _take_work(self, due: Round) -> FragmentWork:
        work = self.live.take_work(due.fragments)
        keeps_own_weights = self.pace.has_stepped and isinstance(due.fragments[0].merge, Lerp)
        # Such weights differ from the anchors even without training, and only an offer with samples has pieces.
        if not work.samples and (keeps_own_weights or work.written):
            return FragmentWork(samples=1.0, steps=due.period, written=work.written)
        return work

    def _offer(self, due: Round, work: FragmentWork, anchor_values: tuple[float, ...]) -> Offer:
        """Return this site's offer, with ``anchor_values`` as its fingerprint."""
        step = self.counter.step
        is_tail = self.ended and step < due.step
        offer = Offer(
            site=self.member.site,
            name=self.member.options.name,
            step=due.step,
            reached=step if is_tail else due.step,
            samples=work.samples,
            steps=work.steps,
            loss=self.live.loss if math.isfinite(self.live.loss) else None,
            step_seconds=self.pace.step_seconds,
            dropped=self.standing.dropped,
            done=step >= self.counter.end and not self._needs_last_round(due.following_earlier),
            written=work.written,
            newcomer=work.written and self.wrote_as_newcomer,
            parent=self.history.head.digest,
            fingerprint=anchor_values,
        )
        offer = self.member.with_data(offer)
        if not self.layout.fitted:
            return offer
        masked = bool(due.fragments[0].sender.masked) or self.layout.sparse_changes or self.layout.plan.pools
        offer = self.pace.with_times(offer)
        is_slow = self.member.is_large and offer.transfer * max(BITS) * self.layout.rounds_per_period > LONGEST_TAIL
        # No later round would make up for what signs leave out of the last change.
        signs = due.signs and not masked and (is_slow or not is_tail)
        return replace(offer, signs=signs, masked=masked)

    def _start(self, offer: Offer, values: dict[FlatFragment, Tensor]) -> asyncio.Future[Outcome | None]:
        """Hand an offer to the sender, which takes it through its round in the background."""
        tasks = self.pace.tasks
        if not self.pending:
            return tasks.spawn(self._round(offer, values, is_early=offer.reached > self.counter.step))
        # An offer names the record before its round, so this one has to wait for the last pending round.
        last_step = self.counter.expected_end - 1
        return tasks.spawn(self.sender.round_after(self.pending[-1].outcome, offer, values, last_step))

    async def _round(self, offer: Offer, values: dict[FlatFragment, Tensor], is_early: bool) -> Outcome:
        if offer.adds:
            await self.freezing.wait()
        return await self.sender.round(offer, values, is_early=is_early)

    # ------------------------------------------------------------------ apply

    async def _apply(self) -> None:
        """Wait for the oldest pending round, take its outer step, and merge the new anchors into the live weights."""
        history = self.history
        # The round stays pending during the wait: if the store is silent, the site takes its work back from there.
        outcome = await self.patience.for_a_round(self.pending[0].outcome)
        if outcome is None:
            await self._withdraw()
            return
        pending = self.pending.popleft()
        record = outcome.record
        own = record.on_time.get(self.member.site)
        was_late = own is None
        keeps_steps = self._keeps_later_steps(pending, record, own)
        self._note_result(own)
        if pending.sent is not None:
            self._lines.on_applied(record)
            self.freezing.compare(pending.still, record, pending.fragments)
            if outcome.result is not None:
                for feature in self.features:
                    await feature.after_record(outcome.result)

        # This comes before the outer step, since it may copy the old anchors.
        sent = self._values_at_send(pending)
        before_merge = self._anchors_before_merge(pending, record)
        with self.pace.computing():
            stepped = await self.patience.for_a_round(history.apply(record, outcome.result, compare=True))
            if stepped:
                for fragment in pending.fragments:
                    await self.live.merge(history.anchors[fragment], sent.get(fragment), keeps_steps)
        if stepped:
            await self.snapshots.follow_order()

        # A site that was late, or that has loaded a snapshot instead of taking the step, may be behind the run.
        if not stepped or not outcome.allows_offer_ahead(self.member.site):
            await self._withdraw()
        if not stepped or was_late:
            await self.patience.for_a_round(history.catch_up())
        has_moved_on = history.head is not record
        if self.standing.is_outsized or self.standing.not_finite:
            await self._reset()
        elif before_merge and stepped and not has_moved_on:
            await self._follow_merge(record, before_merge)
        elif has_moved_on or record.merged:
            # Anchors have changed that the merge above has not seen.
            await self.live.restart(history.anchors)
        if pending.work.written and (has_moved_on or not keeps_steps):
            self.client.warn(
                f"step {record.step}: the weights that your code overwrote were not accepted; it continues from the run's model"
            )

        self.counter.jump_to(history.head.reached)
        self.pace.compare(None if has_moved_on else own)
        self.pace.watch(late=was_late)
        self._announce_rung()
        self._payoff.on_applied(record)
        self._data_sets.on_applied(record)

    def reset_features(self) -> None:
        """Call :meth:`SiteFeature.reset`."""
        for feature in self.features:
            feature.reset()

    async def _reset(self) -> None:
        """Continue from the anchors in all fragments: bad weights have spread, and would spoil a restored one again."""
        if self.standing.is_outsized:
            await self.live.reset(self.history.anchors)
        else:
            await self.live.restart(self.history.anchors)
        self.reset_features()
        self.standing.reset(self.member.options.name, self.counter.step)

    def _anchors_before_merge(self, pending: PendingRound, record: Record) -> dict[FlatFragment, Tensor]:
        """Copy the anchors that only a returning model changes in this round. Fitted rounds are long at such a time."""
        if not record.merged or not self.layout.fitted:
            return {}
        anchors = self.history.anchors
        return {fragment: anchors[fragment].values.clone() for fragment in anchors if fragment not in pending.fragments}

    async def _follow_merge(self, record: Record, before: dict[FlatFragment, Tensor]) -> None:
        """Keep the unsent steps, as far as the model that they began from has not been replaced."""
        replaced = min(sum(offer.share for offer in record.merged), 1.0)
        kept = min(1.0, 2 * (1.0 - replaced))
        for fragment, values in before.items():
            await self.live.rebase(self.history.anchors[fragment], values, kept)

    def _keeps_later_steps(self, pending: PendingRound, record: Record, own: Offer | None) -> bool:
        """Return whether the steps since the send stay in the live weights. Otherwise the new anchors replace them."""
        # Weights from before and after a write must not be mixed.
        if pending.work.written or record.is_written:
            return own is not None and own.weight > 0
        if self.standing.not_finite:
            return False
        return own is None or not own.problem

    def _note_result(self, own: Offer | None) -> None:
        """Tell the pace how this site's offer has fared; ``None`` means that it was late."""
        if own is None:
            self.pace.falls_behind()
        elif own.samples:  # an offer without pieces says nothing about the link
            self.pace.keeps_up()

    def _values_at_send(self, pending: PendingRound) -> dict[FlatFragment, Tensor]:
        """Return the values from which the merge measures the steps since the send."""
        if pending.sent is not None:
            return pending.sent
        # Nothing was sent, so the live tensors keep their whole distance from the anchors.
        return {fragment: self.history.anchors[fragment].values.clone() for fragment in pending.fragments}

    async def _withdraw(self) -> None:
        """Forget the pending rounds, and count their work as unsent again."""
        # Offers that are in flight end first, since no round may get two of one site.
        if self.pending:
            await self.patience.for_a_round(self.pending[-1].outcome)
        while self.pending:
            pending = self.pending.pop()
            # A snapshot from before their addition may have taken the place of some anchors.
            anchors = [anchor for fragment, anchor in self.history.anchors.items() if fragment in pending.fragments]
            self.live.give_back(anchors, pending.work, pending.sent or {})

    def _announce_rung(self) -> None:
        """Tell the user when fitted rounds begin, and when their length has changed by more than a factor of two."""
        setting = self.history.head.setting
        if setting is None or setting.stretched:
            return
        rung = Rung(setting.interval, setting.bits)
        said = self._announced_rung
        is_news = said is None or not said.interval / 2 <= rung.interval <= 2 * said.interval
        if is_news and not self.ended:
            self._announced_rung = rung
            self.client.say(f"step {self.counter.step}: {rung}")

    # ------------------------------------------------------------------ which rounds are due

    def unsent_rounds(self) -> Iterator[Round]:
        """Yield the rounds after the pending ones, as they will be unless a record changes the rung."""
        return islice(self.layout.rounds_after(self.history.head), len(self.pending), None)

    def _rounds_during_next_step(self) -> list[Round]:
        """Return the rounds that the run reaches during the next step of this slow site."""
        until = min(self.counter.step + self.pace.stride, self.counter.expected_end - 1)
        return list(takewhile(lambda due: due.step <= until, self.unsent_rounds()))

    def _applies_now(self) -> bool:
        """Return whether the oldest pending round is applied before the next step."""
        if self.counter.step >= self.next_event:
            return True
        # All machines validate the same model only if none applies a round early.
        if not self.pace.offers_ahead or self.counter.step <= self.counter.next_stop < self.next_event:
            return False
        # A fragment can be sent again only after its last round was applied.
        needs_its_fragments = len(self.pending) + len(self._rounds_during_next_step()) > self.layout.rounds_per_period
        return needs_its_fragments or self.pending[0].outcome.done()

    def _needs_further_round(self) -> bool:
        if self._needs_last_round(self.history.round.earlier):
            return True
        return any(feature.needs_round() for feature in self.features)

    def _needs_last_round(self, last_sent: int) -> bool:
        """Return whether this site, at its end, has to take part in a round of fragments that were last sent at a step."""
        if self.live.has_work:
            return True
        # Without work of its own, it still takes part if other sites may have some.
        step = self.counter.step
        if step <= self.member.start or self.history.head.last:
            return False
        # With this merge the live weights differ from the anchors even right after a round.
        if any(isinstance(fragment.merge, Lerp) for fragment in self.layout.fragments):
            return last_sent <= step
        return last_sent < step

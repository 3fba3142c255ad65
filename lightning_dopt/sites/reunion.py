"""The way back into the run of a site that trains alone. It runs in the background, while the site continues to train.

The site catches up, uploads its model, and makes an offer that names it. The record that takes this offer tells all sites to
average the run's model with all that return, each weighted by the samples that only it has seen.
A small model travels whole, with its outer momentum, and a large one as a difference (:mod:`.differences`).
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable
from dataclasses import dataclass, replace

from lightning_dopt_command.store import log
from lightning_dopt_command.store.client import now
from lightning_dopt_command.store.log import Offer, Record, at

from . import differences, snapshots, trees
from .alone import Alone, Apart
from .anchors import IN_MEMORY, norm_of, with_sizes
from .fragments import FlatFragment
from .history import History
from .keeping import CopyKeeper
from .screening import BUFFER_LIMIT, Screen
from .sender import OfferSender
from .snapshots import Blob
from .steps import StepCounter

FARTHEST = 1000
"""Steps. If both sides have trained apart for longer, their models are not averaged: the run drops the side with fewer samples."""
LARGER = 0.55
"""The weight from which a site's work is the larger one, and is uploaded however long that takes."""
STANDSTILL = 600.0
"""Seconds without a round, beyond a period, after which a site stops waiting for the run to reach its step."""


def small_bytes() -> float:
    """Return the size of a snapshot up to which a model travels whole; see :attr:`Member.small_bytes`."""
    return IN_MEMORY


def share_of(apart: Apart, step: int, head: Record) -> tuple[float, str]:
    """Return the weight of a returning site's model in the average with the run's, and the reason if one side is dropped."""
    if apart.samples <= 0.0:
        return 0.0, ""
    share = _share_by_samples(apart, head)
    if min(step, head.reached) - apart.step <= FARTHEST:
        return share, ""
    reason = f"both sides have trained apart for more than {FARTHEST:,} steps, and the model with more samples is kept"
    if share > 0.5:
        return 1.0, reason
    return 0.0, reason


def _share_by_samples(apart: Apart, head: Record) -> float:
    return apart.samples / (apart.samples + max(head.samples - apart.shared, 0.0))


@dataclass
class _Upload:
    """A model that this site has uploaded, and the state of the history when it was taken."""

    offer: Offer
    apart: Apart
    base: int
    breaks: int
    replaces: str
    """The reason why it replaces the run's model, if it does."""


class Reunion:
    """Brings the model of a site that trains alone back into the run.

    Args:
        alone: The site's own rounds.
        sender: Sender of the site.
        counter: The steps of the site, which continue meanwhile.
        keeper: Keeps the run's model if this site's replaces it.
    """

    def __init__(self, alone: Alone, sender: OfferSender, counter: StepCounter, keeper: CopyKeeper) -> None:
        self.alone = alone
        self.keeper = keeper
        self.sender = sender
        self.counter = counter
        self.history: History = sender.history
        self.member = sender.member
        self.client = sender.client
        self._blank = Offer(self.member.site, self.member.options.name, 0, returns=True)

    async def run(self, unfinished: Awaitable[object] | None) -> None:
        """Return when the run has this site's work, or will do without it.

        Args:
            unfinished: What the site was waiting for when it gave up. It moves the history on once the store answers.
        """
        if unfinished is not None:
            await unfinished
        while not await self._attempt():
            self.alone.holds = False

    async def _attempt(self) -> bool:
        """Return ``False`` if the uploaded model has become stale, as when the link fails again."""
        alone = self.alone
        self.sender.pace.falls_behind()
        await self.history.verify()
        await self.history.catch_up()
        if self._drops_if_over():
            return True
        await alone.hold(self.counter.step)
        # This is decided once, before the upload.
        share, reason = share_of(alone.apart, self.counter.step, self.history.head)
        if share and await asyncio.to_thread(self._is_outsized):
            alone.is_spoiled = True
            await self._take_part(replace(self._blank, problem=log.OUTSIZED))
            await self._drop("its model has moved far more than the run's changes explain, so its optimizer is reset")
        elif share and self._takes_too_long(share):
            await self._drop("uploading its model would take longer than the outage lasted")
        elif share:
            return await self._bring_model(reason)
        elif reason:
            await self._drop(reason)
        else:  # all its steps are still in the live weights
            await self._move_run_here()
            return alone.holds
        return True

    @property
    def _is_ahead(self) -> bool:
        return self.counter.step > self.history.round.following

    @property
    def _is_over(self) -> bool:
        head = self.history.head
        return self.history.stopped or (head.last and head.reached >= self.counter.end)

    def _is_outsized(self) -> bool:
        """Compare the model with the run's history, if that covers the same steps. Each round alone was checked as well."""
        head = self.history.head
        alone = self.alone
        steps = alone.step - alone.apart.step
        run_steps = head.reached - alone.apart.step
        if 2 * run_steps < steps or head.usual is None or self.member.layout.plan.pools:
            return False
        own = {fragment: alone.anchors[fragment] for fragment in self._common()}
        if alone.is_written:
            norm = math.hypot(*(norm_of(anchor.values) for fragment, anchor in own.items() if not fragment.buffers))
        else:
            norm = differences.distance(own, self.history.anchors)
        change = replace(
            self._blank, norm=norm, steps=steps + run_steps, rate=self.member.rate, written=alone.is_written
        )
        change = with_sizes(change, self.history.anchors, {fragment: anchor.values for fragment, anchor in own.items()})
        screen = Screen(head.usual, own, self.member.layout.rounds_per_period)
        return change.buffers > BUFFER_LIMIT or screen.excess(change) > 0

    def _common(self) -> list[FlatFragment]:
        """Return the fragments of both models. The run may have added some, or lost the record that did."""
        return [fragment for fragment in self.alone.anchors if fragment in self.history.anchors]

    def _takes_too_long(self, share: float) -> bool:
        """Return whether the site would lose more by returning than by giving up: others repeat its steps of the upload."""
        layout = self.member.layout
        pace = self.sender.pace
        if layout.snapshot_bytes <= self.member.small_bytes or share > LARGER:
            return False
        # Giving up also costs the wait for the run to reach this site's step.
        steps = self.counter.step - self.alone.apart.step + max(self.counter.step - self.history.head.reached, 0)
        return self.member.return_bytes * pace.byte_seconds > steps * pace.step_seconds

    # ------------------------------------------------------------------ with its model

    async def _bring_model(self, replaces: str) -> bool:
        """Upload the site's model, and offer it until a record takes it. Return ``False`` if it becomes stale."""
        member = self.member
        upload = await self._upload(replaces)
        try:
            while True:
                await self.history.catch_up(may_load=False)
                if self._drops_if_over():
                    return True
                offer = self._offer_of(upload)
                if await self._is_stale(upload, offer):
                    return False
                if await self._take_part(offer, bool(replaces)):
                    self._say_returned(self.history.head.returns[offer.site], replaces)
                    return self.alone.holds
        finally:
            # This frees the blobs, but keeps the step for the next attempt.
            member.returned_models = {upload.offer.model: []}

    async def _upload(self, replaces: str) -> _Upload:
        alone = self.alone
        member = self.member
        history = self.history
        async with alone.stepping:
            apart = replace(alone.apart)
            if member.is_large:
                is_final = bool(replaces) or alone.is_written or self.counter.step >= self.counter.end
                bits = differences.FINE_BITS if is_final else differences.BITS
                blobs = await asyncio.to_thread(self._difference, bits)
            else:
                blobs = await snapshots.blobs_of(alone.anchors.values(), self.client.warn)
        # A second attempt must not replace a model that a record may name.
        model = max([history.head.step, *(step + 1 for step in member.returned_models)])
        member.returned_models = {model: blobs}
        index = at(log.ALONE, model, member.site)
        await snapshots.write_blobs(self.client, index, at(log.ALONE_PARTS, model, member.site), blobs, closes=False)
        offer = replace(self._blank, model=model, samples_alone=apart.samples, difference=member.is_large)
        return _Upload(offer, apart, history.head.step, history.breaks, replaces)

    def _difference(self, bits: int) -> list[Blob]:
        blobs = []
        for fragment in self._common():
            content = differences.of(self.alone.anchors[fragment], self.history.anchors[fragment], bits)
            blobs.append(Blob.of(trees.stream(content), self.client.warn))
        return blobs

    def _offer_of(self, upload: _Upload) -> Offer:
        share = 1.0 if upload.replaces else _share_by_samples(upload.apart, self.history.head)
        offer = replace(upload.offer, share=share)
        if not offer.difference:
            return offer
        merges = [record for record in self.history.merges if record.step > upload.base]
        return replace(offer, corrections=differences.corrections(merges, share))

    async def _is_stale(self, upload: _Upload, offer: Offer) -> bool:
        if offer.difference and self.history.breaks != upload.breaks:
            return True
        for term in offer.corrections:
            if await self.client.read_whole(at(log.ALONE, term.model, term.site)) is None:
                return True
        return not self.alone.holds

    async def _take_part(self, offer: Offer, replaces: bool = False) -> bool:
        """Make an offer in the next round, and return whether its record has taken it."""
        history = self.history
        due = history.round
        offer = replace(
            offer,
            step=due.step,
            reached=history.head.reached if offer.problem else self.counter.step,
            parent=history.head.digest,
            fingerprint=history.fingerprint(),
        )
        record, result = await self.sender.round(self.sender.with_features(offer), {})
        if replaces and offer.site in record.returns:
            await self.keeper.keep_replaced()
        await history.apply(record, result)
        await asyncio.sleep(0)
        if offer.site not in record.returns:
            return False
        self.alone.lead = max(offer.reached - due.step, 0)
        return True

    def _say_returned(self, offer: Offer, reason: str) -> None:
        back = f"reconnected at step {self.counter.step}"
        if reason:
            self.client.warn(f"{back}; its model replaces the shared model: {reason}")
        else:
            self.client.say(f"{back}; its model was merged with a weight of {offer.share:.0%}")

    # ------------------------------------------------------------------ without its model

    async def _drop(self, reason: str) -> None:
        """Give up the work alone. The run must not count those steps, so a site that is ahead waits until others have."""
        self._say_dropped(reason)
        history = self.history
        pace = self.sender.pace
        if not self._is_ahead:
            return
        self.client.say(f"waiting for the run to get from step {history.head.reached} to its own, {self.counter.step}")
        pace.keeps_up()
        moved = now()
        while self._is_ahead and not self._is_over:
            head = history.head
            await self.client.store.changed(1.0)
            await history.catch_up()
            if history.head is not head:
                moved = now()
            elif head.last or now() - moved > STANDSTILL + history.round.period * head.step_seconds:
                steps = f"steps {head.reached} to {self.counter.step}"
                self.client.warn(f"no other machine trains, so it continues; the model lacks the {steps}")
                await self._move_run_here()
                return

    async def _move_run_here(self) -> None:
        while self._is_ahead and not self._is_over and not await self._take_part(self._blank):
            await self.history.catch_up()

    def _drops_if_over(self) -> bool:
        if self._is_over:
            self._say_dropped("the run ended in the meantime")
        return self._is_over

    def _say_dropped(self, reason: str) -> None:
        self.alone.is_dropped = True
        if self.alone.apart.samples > 0.0:
            self.sender.standing.dropped_alone += self.alone.apart.samples
            steps = self.counter.step - self.alone.apart.step
            self.client.warn(
                f"reconnected and loaded the shared model; its {steps:,} offline steps are dropped: {reason}"
            )

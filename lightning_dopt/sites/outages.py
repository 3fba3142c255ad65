"""How a site changes from rounds through the store to rounds alone when the store is silent, and back."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Sequence
from contextlib import suppress
from typing import Any

from lightning_dopt_command.store.log import Offer

from . import added
from .alone import Alone, Apart
from .live import FragmentWork
from .patience import SilentStoreError
from .reunion import Reunion
from .rounds import PendingRound, StoreRounds


class Outages:
    """Trains a copy of the anchors (:mod:`.alone`), while a background task tries to return to the run (:mod:`.reunion`).

    Args:
        rounds: The site's rounds through the store, which rest during an outage.
    """

    def __init__(self, rounds: StoreRounds) -> None:
        self.rounds = rounds
        self.counter = rounds.counter
        self.live = rounds.live
        self.pace = rounds.pace
        self.history = rounds.history
        self.client = rounds.client
        self.alone: Alone | None = None
        """The site's own model; ``None`` while it takes part in the run."""
        self.has_given_up = False
        """Whether the site has ended without the store."""
        self._reunion: asyncio.Future[None] | None = None

    # ------------------------------------------------------------------ leaving

    async def begin(self, waited_for: asyncio.Future[Any]) -> None:
        """Begin to take rounds without the store, after the site has stopped waiting for a task."""
        pending = list(self.rounds.pending)
        self.rounds.pending.clear()
        # The history keeps the run's anchors, and follows the run again once the store answers.
        anchors = {fragment: anchor.copy() for fragment, anchor in self.history.anchors.items()}
        head = self.history.head
        was_catching_up = not pending or waited_for is not pending[0].outcome
        if was_catching_up:
            self.counter.jump_to(head.reached)
        alone = Alone(self.rounds.layout, anchors, Apart(head.reached, head.samples), self.counter.step)
        if head.setting is not None:
            alone.keep_interval(head.setting.interval)
        self.start(alone, self._finish_pending(waited_for, pending))

        if was_catching_up:
            # The live weights belong to an earlier record.
            await self.live.restart(anchors)
        else:
            # The changes that the site has sent are still in its live weights.
            for each in pending:
                self.live.give_back(each.fragments, each.work)
        if not self.rounds.ended:
            self.client.warn(
                f"step {self.counter.step}: {self.client.store.url} is unreachable; this machine keeps training on its own"
            )

    def start(self, alone: Alone, unfinished: Coroutine[Any, Any, None] | None = None) -> None:
        """Train this model from now on. The return to the run begins with the ``unfinished`` work."""
        self.alone = alone
        alone.usual = self.history.head.usual
        self.pace.stop_watching()
        self.pace.is_alone = True
        self.rounds.clear_variates()
        reunion = Reunion(alone, self.rounds.sender, self.counter)
        self._reunion = self.pace.tasks.spawn(reunion.run(unfinished))

    async def _finish_pending(self, waited_for: asyncio.Future[Any], pending: Sequence[PendingRound]) -> None:
        """Apply to the run's anchors the rounds that were in flight when the store fell silent."""
        await waited_for
        for each in pending:
            outcome = await each.outcome
            if outcome is not None and outcome.record.parent == self.history.head.digest:
                await self.history.apply(outcome.record, outcome.result)

    # ------------------------------------------------------------------ rounds alone

    async def take_due(self) -> None:
        """Take the rounds up to the present step."""
        alone = self.alone
        assert alone is not None
        assert self._reunion is not None
        if alone.is_dropped:  # further steps would only lengthen its wait for the run
            with suppress(SilentStoreError):
                await self.rounds.patience.for_a_round(self._reunion)
        alone.follow_link(self.counter.step, self.client.is_cut_off)
        async with alone.stepping:
            while not alone.holds and alone.round.step <= self.counter.step:
                await self._take_round(alone)

    async def take_last(self) -> None:
        """Bring the last steps into the site's own model, unless that is on its way to the run."""
        alone = self.alone
        assert alone is not None
        async with alone.stepping:
            while self.live.has_work and (self.has_given_up or not alone.holds):
                await self._take_round(alone)

    async def _take_round(self, alone: Alone) -> None:
        if self.counter.step >= alone.round.step:
            await self.live.own_steps(list(alone.anchors.values()), alone.round)
        work = self.live.take_work(alone.round.fragments)
        if (work.samples or work.written) and not await self._step_if_sound(alone, work):
            await self.live.reset(alone.anchors)
            self.rounds.standing.reset(self.rounds.member.options.name, self.counter.step)
            work = FragmentWork()
        alone.advance(work.samples, self.counter.step)

    async def _step_if_sound(self, alone: Alone, work: FragmentWork) -> bool:
        """Take the outer step of a round. Return ``False`` instead if the change is not finite, or far too large."""
        step = self.counter.step
        member = self.rounds.member
        standing = self.rounds.standing
        # The run may have added fragments meanwhile.
        fragments = filter(alone.anchors.__contains__, alone.round.fragments)
        live = {fragment: await self.live.read(fragment) for fragment in fragments}
        if not all(alone.anchors[fragment].is_finite(values, work.written) for fragment, values in live.items()):
            self.client.warn(f"step {step}: its change is left out: not finite")
            return False
        change = Offer(member.site, member.options.name, step, steps=work.steps, written=work.written, rate=member.rate)
        if excess := await asyncio.to_thread(alone.excess, change, live):
            standing.warn_of_excess(change.name, step, excess)
            return False
        for fragment, values in live.items():
            still = added.names_at(self.rounds.freezing.still({fragment: values}, alone.anchors), [fragment])
            await alone.outer_step(fragment, values, step, work.written, still)
            await self.live.write(fragment, alone.anchors[fragment].values)
        standing.resets = 0
        return True

    # ------------------------------------------------------------------ returning

    @property
    def can_rejoin(self) -> bool:
        """Whether the run has taken over what this site trained alone, or does without it."""
        return self._reunion is not None and self._reunion.done()

    async def wait_for_reunion(self) -> None:
        """Wait after the last step until the site :attr:`can_rejoin`, or :attr:`has_given_up`."""
        assert self._reunion is not None
        if self.client.is_cut_off:
            self.client.warn(f"finished its steps; waiting for {self.client.store.url} to merge the final model")
        try:
            await self.rounds.patience.at_the_end(self._reunion)
        except SilentStoreError:
            self._reunion.cancel()
            self.has_given_up = True

    async def rejoin(self) -> None:
        """Continue from the run's model."""
        assert self._reunion is not None
        self._reunion.result()  # raises its error
        self._reunion = None
        alone = self.alone
        assert alone is not None
        self.alone = None
        self.pace.is_alone = False
        for anchor in self.history.anchors.values():
            anchor.clear_feedback()
        await self._keep_unsent_steps(alone)
        self.rounds.standing.spoiled |= alone.is_spoiled
        await self.rounds.snapshots.follow_order()
        self.counter.jump_to(self.history.head.reached)
        self.pace.watch(late=True)

    async def _keep_unsent_steps(self, alone: Alone) -> None:
        """Move the steps since the last round onto the run's model: all of a few, or else those that no site has repeated."""
        held = self.counter.step - alone.step
        kept = 1.0
        if alone.is_dropped or not alone.holds:
            kept = 0.0
        elif held > alone.round.period:
            kept = min(alone.lead / held, 1.0)
        for fragment, anchor in self.history.anchors.items():
            if fragment in alone.anchors and fragment not in alone.delivered:
                await self.live.rebase(anchor, alone.anchors[fragment].values, kept)
            else:
                await self.live.restart({fragment: anchor})

"""The modes of a site. They have the same methods, and each changes :attr:`Site.mode` when it is over.

::

    Online  ── the store is silent ──►  Offline  ── the run has its work ──►  Online
    Online  ── the last round ──►  Ended
    Offline ── the store is still silent at the end ──►  EndedOffline
"""

from __future__ import annotations

import asyncio
import copy
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Any

from typing_extensions import override

from lightning_dopt.outer import pooled
from lightning_dopt_command.store import log
from lightning_dopt_command.store.log import Offer

from . import added, closing
from .alone import Alone, Apart
from .anchors import Anchor
from .fragments import FlatFragment
from .history import History
from .live import FragmentWork, tensors_of
from .patience import SilentStoreError
from .results import Result
from .reunion import Reunion
from .rounds import PendingRound

if TYPE_CHECKING:
    from .site import Site


class Mode(ABC):
    """How a site takes its rounds at present."""

    is_online: bool
    has_last_model = False
    """Whether the live tensors have got the model after the site's last round."""
    anchors: Mapping[FlatFragment, Anchor]
    """The model that its rounds move."""
    apart: Apart | None = None
    """How far that model has moved away from the run's; ``None`` if it is the run's."""
    _written: tuple[str, int] | None = None
    """The :attr:`model_id` and the step with which the live tensors got the last model."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.rounds = site.rounds
        self.counter = site.counter
        self.live = site.live
        self.pace = site.pace
        self.history = site.history
        self.client = site.client

    def begin(self) -> None:  # noqa: B027  online, each round has its own task
        """Start its work in the background."""

    @property
    @abstractmethod
    def step(self) -> int:
        """The step up to which :attr:`anchors` are trained."""

    @property
    @abstractmethod
    def model_id(self) -> str:
        """A text that changes whenever :attr:`anchors` do."""

    @property
    def replicas(self) -> int:
        """The effective number of sites in its last round."""
        if not self.is_online:
            return 1
        return closing.replicas(self.history.head.counted)

    def unchanging(self) -> AbstractAsyncContextManager[Any]:
        """Within the block, nothing in the background changes :attr:`anchors`."""
        return nullcontext()

    def make_room(self) -> None:  # noqa: B027  offline, rejoining uses all anchors in the background
        """Free as much memory as a copy of the model takes, until the next outer step."""

    async def lacks_constants(self) -> bool:
        """Return whether it is known that no site has stored what an exported model needs besides the anchors."""
        return False

    @abstractmethod
    async def state_dict(self, copies: bool = True, copies_live: bool = False) -> dict[str, Any] | None:
        """Return the state that only this site has; ``None`` while a round is pending, which moves the run anyway.

        Without ``copies`` its tensors change with the next step, except for the live ones with ``copies_live``.
        """

    @abstractmethod
    def on_record(self, result: Result) -> None:
        """Follow each round that the history applies, also those that it replays."""

    @abstractmethod
    def next_sync(self) -> int:
        """Return the next step with something to do."""

    def skip(self, until: float) -> int:
        """See :meth:`Site.skip`."""
        return 0

    @abstractmethod
    async def take_due(self) -> None:
        """Take the rounds up to the present step. It may raise :class:`SilentStoreError`."""

    @abstractmethod
    async def take_last(self) -> None:
        """Take the last rounds, and put their model into the live tensors. It may raise :class:`SilentStoreError`."""

    async def _write_last_model(self) -> None:
        head = self.history.head
        # Machines learn of an early stop a few steps apart, and all end at the last of these.
        if self.history.stopped and head.ends_run:
            self.counter.end = max(self.counter.end, head.reached)
            self.counter.jump_to(head.reached)
        # A second call must not undo what hooks have written since the first, such as the best weights.
        if self._written != (self.model_id, self.counter.step):
            self._written = self.model_id, self.counter.step
            await self.site.weights.write(tensors_of(self.anchors))
            self.rounds.freezing.cancel()


class Online(Mode):
    """The site takes its rounds with the others, through the store (:mod:`.rounds`)."""

    is_online = True

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self.anchors = self.history.anchors

    @property
    @override
    def step(self) -> int:
        return self.history.head.reached

    @property
    @override
    def model_id(self) -> str:
        return self.history.head.digest

    @override
    def make_room(self) -> None:
        for anchor in self.anchors.values():
            anchor.offload()
        self.site.layout.fragments[0].release_memory()

    @override
    async def lacks_constants(self) -> bool:
        try:
            return not await self.rounds.patience.for_seconds(self.client.names(log.CONSTANTS), 0.0)
        except SilentStoreError as error:
            error.task.cancel()
            return False

    @override
    async def state_dict(self, copies: bool = True, copies_live: bool = False) -> dict[str, Any] | None:
        if self.rounds.pending:
            return None
        fragments = [await self.live.state_of(anchor, copies, copies_live) for anchor in self.anchors.values()]
        state = {"head": self.model_id, "step": self.counter.step, "fragments": fragments}
        for feature in self.site.features:
            if (own := feature.state_dict()) is not None:
                state[feature.name] = copy.deepcopy(own) if copies else own
        return state

    @override
    def on_record(self, result: Result) -> None:
        self.rounds.company.on_applied(result.record)

    @override
    def next_sync(self) -> int:
        if self.pace.offers_ahead:
            return self.counter.synced_at + 1
        return self.rounds.next_event

    @override
    def skip(self, until: float) -> int:
        counter = self.counter
        if counter.has_calendar:
            counter.next_stop = until
        needed = self.site.next_sync
        # Such a site syncs after each of its steps, and may pass the rounds for which it has offered already.
        if self.pace.offers_ahead:
            needed = next(self.rounds.unsent_rounds()).step
        skips = self.pace.skips(int(min(needed, counter.expected_end, until)) - counter.step)
        counter.jump_to(counter.step + skips)
        return skips

    @override
    async def take_due(self) -> None:
        await self.rounds.take_due()

    @override
    async def take_last(self) -> None:
        await self.rounds.take_last()
        ended = self.site.mode = Ended(self.site)
        await ended._write_last_model()


class Ended(Online):
    """The site has the run's model after its last round. A loop that counts its own steps may still add rounds."""

    has_last_model = True

    @override
    async def take_last(self) -> None:
        await self.rounds.take_last()
        await self._write_last_model()


class Offline(Mode):
    """The site trains a copy of the anchors (:mod:`.alone`), while a background task tries to rejoin (:mod:`.reunion`).

    Args:
        site: The site.
        model: Its own model.
        unfinished: The work at the store that comes before rejoining.
    """

    is_online = False
    _rejoining: asyncio.Future[None]

    def __init__(self, site: Site, model: Alone, unfinished: Callable[[], Awaitable[None]] | None = None) -> None:
        super().__init__(site)
        self._unfinished = unfinished
        self.model = model
        self.anchors = model.anchors
        self.apart = model.apart

    @classmethod
    async def begin_after(cls, site: Site, waited_for: asyncio.Future[Any]) -> None:
        """Take a site offline that has stopped waiting for a task."""
        pending = list(site.rounds.pending)
        site.rounds.pending.clear()
        # The history keeps the run's anchors, and follows the run again once the store answers.
        anchors = {fragment: anchor.copy() for fragment, anchor in site.history.anchors.items()}
        head = site.head
        was_catching_up = not pending or waited_for is not pending[0].outcome
        if was_catching_up:
            site.counter.jump_to(head.reached)
        model = Alone(site.layout, anchors, Apart(head.reached, head.samples), site.step)
        if head.setting is not None:
            model.keep_interval(head.setting.interval)
        site.mode = cls(site, model, partial(_finish_pending, site.history, waited_for, pending))
        site.mode.begin()

        if was_catching_up:
            # The live weights belong to an earlier record.
            await site.live.restart(anchors)
        else:
            # The changes that the site has sent are still in its live weights.
            for each in pending:
                site.live.give_back([anchors[fragment] for fragment in each.fragments], each.work, each.sent or {})
                site.standing.kept_alone.add(each.step)
        if not site.ended:
            site.client.warn(
                f"step {site.step}: {site.client.store.url} is unreachable; this machine keeps training on its own"
            )
        await site.keeper.save()

    @override
    def begin(self) -> None:
        self.model.usual = self.history.head.usual
        self.pace.stop_watching()
        self.pace.is_alone = True
        self.rounds.reset_features()
        reunion = Reunion(self.model, self.rounds.sender, self.counter, self.site.keeper)
        unfinished, self._unfinished = self._unfinished, None  # it holds the tensors of the pending rounds
        self._rejoining = self.site.tasks.spawn(reunion.run(None if unfinished is None else unfinished()))

    @property
    @override
    def step(self) -> int:
        return self.model.step

    @property
    @override
    def model_id(self) -> str:
        return f"alone after {self.model.step}"

    @override
    def unchanging(self) -> AbstractAsyncContextManager[Any]:
        return self.model.stepping

    @override
    async def state_dict(self, copies: bool = True, copies_live: bool = False) -> dict[str, Any]:
        # While the site rejoins, the anchors lack many steps.
        held = self.anchors.values() if self.model.holds else ()
        fragments = [await self.live.state_of(anchor, copies, copies_live) for anchor in held]
        return {"head": "", "step": self.counter.step, "fragments": fragments, "apart": asdict(self.model.apart)}

    @override
    def on_record(self, result: Result) -> None:
        self.model.on_applied(result.record, result.round.fragments, self.site.member.site)

    # ------------------------------------------------------------------ rounds without the store

    @override
    def next_sync(self) -> int:
        if self._rejoining.done():
            return self.model.step + 1
        return self._next_round()

    def _next_round(self) -> int:
        return max(self.model.round.step, self.counter.synced_at + 1)

    @override
    async def take_due(self) -> None:
        if self._rejoining.done():
            await self._rejoin()
            await self.site.mode.take_due()
            return
        if self.model.is_dropped:  # further steps would only lengthen its wait for the run
            with suppress(SilentStoreError):
                await self.rounds.patience.for_a_round(self._rejoining)
        self.model.follow_link(self.counter.step, self.client.is_cut_off)
        await self._take_rounds()

    async def _take_rounds(self) -> None:
        async with self.unchanging():
            while not self.model.holds and self.model.round.step <= self.counter.step:
                await self._take_round()

    async def _take_last_rounds(self) -> None:
        """Bring the last steps into the site's own model, unless that is on its way to the run."""
        async with self.unchanging():
            while self.live.has_work and not self.model.holds:
                await self._take_round()

    async def _take_round(self) -> None:
        model = self.model
        if self.counter.step >= model.round.step:
            await self.live.own_steps(list(model.anchors.values()), model.round)
        work = self.live.take_work(model.round.fragments)
        if (work.samples or work.written) and not await self._step_if_sound(work):
            await self.live.reset(model.anchors)
            self.rounds.standing.reset(self.rounds.member.options.name, self.counter.step)
            work = FragmentWork()
        model.advance(work.samples, self.counter.step)

    async def _step_if_sound(self, work: FragmentWork) -> bool:
        """Take the outer step of a round. Return ``False`` instead if the change is not finite, or far too large."""
        model = self.model
        step = self.counter.step
        member = self.rounds.member
        standing = self.rounds.standing
        # The run may have added fragments meanwhile.
        fragments = filter(model.anchors.__contains__, model.round.fragments)
        live = {fragment: await self.live.read(fragment) for fragment in fragments}
        for fragment, values in live.items():
            if fragment.pools and not work.written:
                steps = await self.live.take_gradients(fragment, values, model.round.period)
                pooled.prepare(model.anchors[fragment].optimizer, steps)
        if not all(model.anchors[fragment].is_finite(values, work.written) for fragment, values in live.items()):
            self.client.warn(f"step {step}: its change is left out: not finite")
            return False
        change = Offer(member.site, member.options.name, step, steps=work.steps, written=work.written, rate=member.rate)
        if excess := await asyncio.to_thread(model.excess, change, live):
            standing.warn_of_excess(change.name, step, excess)
            return False
        for fragment, values in live.items():
            still = added.names_at(self.rounds.freezing.still({fragment: values}, model.anchors), [fragment])
            await model.outer_step(fragment, values, step, work.written, still)
            await self.live.write(fragment, model.anchors[fragment].values)
        standing.resets = 0
        return True

    # ------------------------------------------------------------------ rejoining

    @override
    async def take_last(self) -> None:
        await self._take_last_rounds()
        # The copy comes before the wait, which may end without the store.
        await self.site.keeper.save()
        if self.client.is_cut_off:
            self.client.warn(f"finished its steps; waiting for {self.client.store.url} to merge the final model")
        try:
            await self.rounds.patience.at_the_end(self._rejoining)
        except SilentStoreError:
            self._give_up()
        else:
            await self._rejoin()
        await self.site.mode.take_last()

    def _give_up(self) -> None:
        self._rejoining.cancel()
        self.model.holds = False
        self.site.mode = EndedOffline(self.site, self.model)
        line = f"finished with an unmerged model, since {self.client.store.url} is unreachable"
        if (own := self.site.keeper.copy) is not None:
            line += f"; `dopt export {own.folder}` reads it, and rerunning the same command merges it into the run"
        self.client.warn(line)

    async def _rejoin(self) -> None:
        """Continue from the run's model, which has taken over what this site has trained offline, or does without it."""
        self._rejoining.result()  # raises its error
        if self.model.is_dropped and self.model.apart.samples > 0.0:
            await self.site.keeper.keep_dropped()
        self.site.mode = Online(self.site)
        self.pace.is_alone = False
        for anchor in self.history.anchors.values():
            anchor.clear_feedback()
        await self._keep_unsent_steps()
        self.rounds.standing.spoiled |= self.model.is_spoiled
        await self.rounds.snapshots.follow_order()
        self.counter.jump_to(self.history.head.reached)
        self.pace.watch(late=True)
        await self.site.keeper.save()

    async def _keep_unsent_steps(self) -> None:
        """Move the steps since the last round onto the run's model: all of a few, or else those that no site has repeated."""
        model = self.model
        held = self.counter.step - model.step
        kept = 1.0
        if model.is_dropped or not model.holds:
            kept = 0.0
        elif held > model.round.period:
            kept = min(model.lead / held, 1.0)
        for fragment, anchor in self.history.anchors.items():
            if fragment in model.anchors and fragment not in model.delivered:
                await self.live.rebase(anchor, model.anchors[fragment].values, kept)
            else:
                await self.live.restart({fragment: anchor})


class EndedOffline(Offline):
    """The site has given up on the store, and has its own model after its last round."""

    has_last_model = True

    @override
    def next_sync(self) -> int:
        return self._next_round()

    @override
    async def take_due(self) -> None:
        await self._take_rounds()

    @override
    async def take_last(self) -> None:
        await self._take_last_rounds()
        await self._write_last_model()


async def _finish_pending(history: History, waited_for: asyncio.Future[Any], pending: Sequence[PendingRound]) -> None:
    """Apply to the run's anchors the rounds that were in flight when the store fell silent."""
    await waited_for
    for each in pending:
        outcome = await each.outcome
        if outcome is not None and outcome.record.parent == history.head.digest:
            await history.apply(outcome.record, outcome.result)

"""One site of a run, as a training loop sees it."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import asdict, dataclass, replace
from itertools import islice
from typing import Any

from torch import Tensor

from lightning_dopt.sync.apply import Lerp
from lightning_dopt.sync.ladder import Rung

from . import joining, log, snapshots
from . import start as starting
from .alone import Alone, Apart
from .anchors import Anchor, fingerprint
from .closer import Member
from .heartbeats import Heartbeats
from .history import History
from .joining import Entry
from .layout import Fragment, Layout, Round
from .live import Live, Weights, Work, tensors_of
from .log import Offer, Record, at
from .own_copy import OwnCopy
from .pace import Pace
from .patience import CutOffError, Patience, may_train_alone
from .pretrained import Lookup, nothing
from .results import Result
from .reunion import Reunion
from .sender import Outcome, Sender, leads_on
from .snapshot_writer import SnapshotWriter
from .standing import Company, Standing
from .tasks import Tasks


@dataclass
class _Pending:
    """An offer whose round has not been applied."""

    fragments: list[Fragment]
    work: Work
    sent: dict[Fragment, Tensor] | None
    """The values that were sent, if their merge needs them; ``None`` if the offer only says that this site is there."""
    outcome: asyncio.Future[Outcome | None]
    """``None`` if the offer was made ahead of its round, and then withdrawn."""


class Site:
    """Takes part in the run in a store.

    .. code-block:: python

        await site.join()
        while not site.ended:
            site.skip()
            ...  # one optimizer step
            site.stepped(seconds)
            site.trained(samples)
            if site.due:
                await site.sync()
        await site.finish()

    Between these calls its event loop must run, for uploads and downloads. A site that cannot reach the store goes on with
    rounds of its own (:mod:`.alone`), and returns when it can (:mod:`.reunion`).

    Args:
        entry: The result of :func:`~.joining.enter`.
        layout: Layout of the model.
        weights: The live tensors.
        end: The run's step at which this site ends.
        estimate: The steps that the training loop will take otherwise. It becomes the end once the site has skipped steps.
    """

    member: Member
    history: History
    pace: Pace
    sender: Sender
    _live: Live
    _patience: Patience
    _snapshots: SnapshotWriter
    _company: Company
    _beating: asyncio.Future[None]

    def __init__(
        self, entry: Entry, layout: Layout, weights: Weights, end: float = math.inf, estimate: float = math.inf
    ) -> None:
        self.estimate = estimate
        self.entry, self.layout, self.weights, self.end = entry, layout, weights, end
        self.client, self.options = entry.client, entry.options
        self.joined = self.created = False
        """Whether this site has the run's anchors, and whether it has brought the model into the run."""
        self.spoiled = False
        """Whether the last sync has found weights that are not finite, and replaced them."""
        self.standing = Standing(self.client.warn)
        self.step = 0
        """The step of the run that this site has reached."""
        self._loss = math.nan
        self._pending: deque[_Pending] = deque()
        """Oldest first. Only a slow site has several."""
        self._synced_at = 0
        self._tasks = Tasks()
        self._left = False
        self._alone: Alone | None = None
        self._reunion: asyncio.Future[None] | None = None
        self._given_up = False
        """Whether this site has ended without the store."""
        self._copy: OwnCopy | None = None
        self._copying: asyncio.Future[None] | None = None
        self._rung: Rung | None = None
        self._flushed: tuple[str, int] | None = None
        self.skipped = 0
        """Steps of the run that this site has not taken."""

    # ------------------------------------------------------------------ start

    async def join(
        self,
        frozen: str = "",
        start: int = 0,
        own: Mapping[str, Any] | None = None,
        more: Mapping[str, Any] | None = None,
        pretrained: Callable[[], Lookup] = lambda: nothing,
    ) -> dict[str, Any]:
        """Give the live tensors the run's anchors, and move :attr:`step` to the run's. A new run starts from them.

        Args:
            frozen: Hash of the weights that are not trained.
            start: The step of the checkpoint that this site resumes from; a new run begins there.
            own: From :meth:`state_dict`. If the run has not moved since, the site continues exactly where it was.
            more: Entries for the description of the model, such as ``facts``.
            pretrained: See :attr:`History.pretrained`.

        Returns:
            The description of the run's model.

        Raises:
            ValueError: the run has another model.
        """
        entry = self.entry
        fitted = self.layout.plan.fit_link and entry.format > 1 and self.options.closer is None
        self.layout = self.layout.with_options(self.layout.wide, fitted)
        about = {"frozen": frozen, "start": start, "end": self.last_step, "creator": entry.token, **(more or {})}
        seed = await starting.copy_to_host(entry, self.layout.describe() | about)
        if seed is not None:
            about["start"] = seed.record.step
        model = await joining.model_of_run(entry, self.layout.describe() | about)
        self.layout = self.layout.as_in(model)  # a run of an earlier release keeps its own layout
        self._live = Live(self.weights, self.layout.fragments)
        joining.check_model(self.client, model, self.layout.describe() | about)
        self.created = model["creator"] == entry.token
        self.standing.fitted = self.layout.fitted
        self.member = Member(**vars(entry), layout=self.layout, start=model["start"])
        self._company = Company(entry.number, self.layout.rounds_per_period, self.client.say)
        held = await self._live.as_anchors(sends=True)
        if seed is not None:
            await seed.load(held.values())
        self.history = History(self.member, held, self._settle)
        self.history.pretrained = pretrained
        heartbeats = Heartbeats(self.client, self.member.site)
        await starting.load_run(self.history, heartbeats, self.created)
        alone = None
        if may_train_alone(self.member) and not self.stopped:
            alone = await starting.resume_alone(self.history, self._live, model["creator"], start, own)
        if alone is None:
            await starting.continue_in_run(self.history, self._live, start, own)
            self.step = start
            self._jump_to(self.head.reached)
        else:
            self.step = alone.step
        if not self.ended:
            await starting.withdraw_goodbyes(self.member)
        self._start_tasks(heartbeats)
        if alone is not None:
            self._start_alone(alone, None)
        self.joined = True
        if self.options.folder is not None:
            self._start_copy(model)
        return model

    def _settle(self, result: Result) -> None:
        self.standing.settle(result)
        if self._alone is not None:
            self._alone.settle(result.record, self.member.site)
        elif self.joined:
            self._company.settle(result.record)

    def _start_copy(self, model: Mapping[str, Any]) -> None:
        if self.entry.founder != self.options.name:  # the host's own folder has the whole run
            self._copy = OwnCopy(self.entry, model, self._tasks)
            self._copying = self._tasks.spawn(self._copy.describe_run())

    def _start_tasks(self, heartbeats: Heartbeats) -> None:
        self.pace = pace = Pace(self.history, heartbeats, self._tasks, lambda: self.step)
        self.sender, self._snapshots = Sender(pace, self.standing), SnapshotWriter(self.history, self._tasks)
        self._patience = Patience(pace)
        self._beating = self._tasks.spawn(heartbeats.beat(pace.step, pace.beat, pace.heartbeats_wanted))
        is_under_way = self.head.step > self.member.start
        if not is_under_way:
            pace.keeps_up()
        pace.watch(joins=is_under_way or self.options.min_sites == 1)

    async def lacks_constants(self) -> bool:
        """Return whether no site has stored what an exported model needs besides the anchors."""
        if self._alone is not None or self._given_up:
            return False
        try:
            return not await self._patience.for_seconds(self.client.names(log.CONSTANTS), 0.0)
        except CutOffError as error:
            error.task.cancel()
            return False

    async def store_constants(self, blob: bytes) -> None:
        """Upload what an exported model needs besides the anchors, asynchronously."""
        self._tasks.spawn(snapshots.write_constants(self.client, self.member.site, blob))

    @property
    def head(self) -> Record:
        """The last record that this site has applied."""
        return self.history.head

    @property
    def model_id(self) -> str:
        """A text that changes whenever :meth:`anchors` do."""
        return self.head.digest if self._alone is None else f"alone after {self._alone.step}"

    def make_room(self) -> None:
        """Free as much memory as a copy of the model takes, until the next outer step."""
        if self._alone is not None:  # the way back uses all anchors in the background
            return
        for anchor in self.history.anchors.values():
            anchor.offload()
        self.layout.fragments[0].pieces[0].release()

    def anchors(self) -> dict[str, Tensor]:
        """Return the run's model after :attr:`head`, or this site's while it trains alone. The next round changes it."""
        return tensors_of(self._held)

    @property
    def _held(self) -> Mapping[Fragment, Anchor]:
        return self.history.anchors if self._alone is None else self._alone.anchors

    async def state_dict(self, copies: bool = True, copies_live: bool = False) -> dict[str, Any] | None:
        """Return the state that only this site has; ``None`` while a round is pending, which moves the run anyway.

        Without ``copies`` its tensors change with the next step, except for the live ones with ``copies_live``.
        """
        if self._pending:
            return None
        if self._alone is not None:
            return {"head": "", "step": self.step, "fragments": [], "apart": asdict(self._alone.apart)}
        fragments = [await self._live.state_of(anchor, copies, copies_live) for anchor in self.history.anchors.values()]
        return {"head": self.head.digest, "step": self.step, "fragments": fragments}

    # ------------------------------------------------------------------ steps

    @property
    def ended(self) -> bool:
        """Whether there is nothing left to train."""
        return self.step >= self.end or self.stopped

    @property
    def stopped(self) -> bool:
        """Whether ``dopt stop`` has ended the run."""
        return self.history.stopped

    @property
    def last_step(self) -> int | None:
        """The step at which this site expects to end, if that is known."""
        step = min(self.end, self.estimate)
        return int(step) if math.isfinite(step) else None

    @property
    def next_sync(self) -> int:
        """The next step after which :meth:`sync` is due."""
        if self._alone is not None:
            step = self._alone.step + 1 if self._is_back else self._alone.round.step
        elif self.pace.offers_ahead:
            step = self._synced_at + 1
        else:
            step = self._next_event
        return int(min(step, self.end))

    @property
    def _next_event(self) -> int:
        """The step at which this site applies its oldest pending round, or else sends the next."""
        due = self.history.round
        return due.step + due.delay if self._pending else due.step

    @property
    def due(self) -> bool:
        """Whether :meth:`sync` must be called before the next step."""
        return self.step >= self.next_sync

    def skip(self, until: float = math.inf) -> int:
        """Leave out the steps before the next one that this site has no time for, and return their number.

        It never skips the step ``until``.
        """
        if self._alone is not None:
            return 0
        needed = self._unsent_rounds(0)[0].step if self.pace.offers_ahead else self.next_sync
        skips = self.pace.skips(int(min(needed, self.end, self.estimate, until)) - self.step)
        self._jump_to(self.step + skips)
        return skips

    def _jump_to(self, step: int) -> None:
        if step > self.step:
            # The loop counts its own batches, and would train past the run's end.
            self.end = min(self.end, self.estimate)
            step = max(self.step, int(min(step, self.end)))
            self.skipped, self.step = self.skipped + step - self.step, step

    def stepped(self, seconds: float) -> None:
        """Count an optimizer step, and the time that it took."""
        self.step += 1
        self.pace.stepped(seconds)
        for work in self._live.work.values():
            work.steps += 1

    def trained(self, samples: float, loss: float = math.nan) -> None:
        """Count the samples or tokens since the last call, which the site's weight follows, and note their mean loss."""
        self._loss = loss if samples else self._loss
        for work in self._live.work.values():
            work.samples += samples

    def overwritten(self) -> None:
        """Note that the user's code has overwritten the weights. The next round of each fragment offers them as they are."""
        if self._flushed is not None:
            self.client.warn(
                "weights that were written after the last round stay at this site; `dopt export` lacks them"
            )
            return
        for work in self._live.work.values():
            work.written = True

    async def sync(self) -> None:
        """Apply the round that is due, and begin the next. :attr:`step` jumps if the run has moved on."""
        self._tasks.raise_errors()
        self.layout.fragments[0].pieces[0].release()  # the copies of a validation or a checkpoint
        self.spoiled = False
        try:
            await self._follow_rounds()
        except CutOffError as error:
            await self._go_alone(error.task)
        self._synced_at = self.step
        if self.ended:
            await self._flush()
        elif self._copy is not None and self._copy.is_due:
            await self._save_copy()

    async def _follow_rounds(self) -> None:
        if self._alone is not None:
            if not self._is_back:
                await self._rounds_alone(self.step)
                return
            await self._rejoin()
        while self._pending and self._applies_now():
            await self._apply()
        while not self._pending and self.step >= self.history.round.step and not self.stopped:
            due = self.history.round
            await self._send(due)
            if not due.delay:
                await self._apply()
        if not self.ended:
            await self._offer_ahead()

    def _applies_now(self) -> bool:
        if self.step >= self._next_event:
            return True
        if not self.pace.offers_ahead:
            return False
        # A fragment can be sent again only after its last round was applied.
        needs_its_fragments = len(self._pending) + len(self._passed_rounds()) > self.layout.rounds_per_period
        return needs_its_fragments or self._pending[0].outcome.done()

    def _unsent_rounds(self, until: float) -> list[Round]:
        """Return the rounds after the pending ones, up to and with the first one after a step, unless the rung changes."""
        rounds = self.layout.rounds_after(self.head)
        found = [next(islice(rounds, len(self._pending), None))]
        while found[-1].step <= until:
            found.append(next(rounds))
        return found

    def _passed_rounds(self) -> list[Round]:
        """Return the rounds that the run reaches during the next step of this slow site."""
        return self._unsent_rounds(min(self.step + self.pace.stride, self.end - 1, self.estimate - 1))[:-1]

    async def _offer_ahead(self) -> None:
        """Make the offers that a slow site could not make during its next step. So rounds stay as short as without it."""
        if not self.pace.offers_ahead:
            return
        for due in self._passed_rounds():
            await self._send(due)

    # ------------------------------------------------------------------ end

    async def finish(self) -> None:
        """Contribute the steps since the last round, leave the anchors in the live tensors, and see to a snapshot of them."""
        await self._flush()
        await self._save_copy()
        if not self._given_up:
            try:
                await self._patience.at_the_end(self._say_goodbye())
            except CutOffError:
                self.client.warn("has the run's last model, but could not tell the silent store that it has ended")
        if self._copy is not None:
            await self._copy.wait()
        self.close()

    async def _say_goodbye(self) -> None:
        await self._announce_leaving()  # after the last offer: no round waits for a site that has left
        self._tasks.spawn(self.client.decide(f"{log.ENDED}/{self.member.site}", b"{}", alone=True))
        await self._snapshots.ensure()
        self.pace.rest()
        self.sender.cancel()
        self._beating.cancel()
        if self._copying is not None and not await self.client.names(log.CONSTANTS):
            self._copying.cancel()  # it would wait for them
        await self._tasks.wait()
        await self.pace.heartbeats.withdraw()

    async def leave(self) -> None:
        """Keep this machine's copy of the model, and announce that this site leaves, so that no round waits for it."""
        if not self.joined or self._left:
            return
        if self._copy is not None and not self.history.changing:
            await self._save_copy()
            await self._copy.wait()
        await self._announce_leaving()

    async def _announce_leaving(self) -> None:
        if self._left or self.head.last:
            return
        self._left = True
        # The last pending round has this site's offer, so the next one would expect it.
        for due in islice(self.layout.rounds_after(self.head), len(self._pending) + 1):
            await self.client.write(at("offers", due.step, self.member.site + log.LEFT), b"{}")

    def close(self) -> None:
        """Cancel what runs in the background."""
        self._tasks.cancel()

    async def _flush(self) -> None:
        """Offer in the next round of each fragment, which takes the mean of the sites if all have ended."""
        self.end = min(self.end, self.step)
        while not self._given_up:
            try:
                await self._last_rounds()
                break
            except CutOffError as error:
                await self._go_alone(error.task)
        if self._flushed != (self.model_id, self.step):  # hooks may have written weights since, such as the best ones
            self._flushed = self.model_id, self.step
            await self.weights.write(self.anchors())

    async def _last_rounds(self) -> None:
        if self._alone is not None:
            await self._end_alone()
            if self._given_up:
                return
        while self._pending:
            await self._apply()
        while not self.stopped and self._unsent(self.history.round.earlier):
            await self._send(self.history.round)
            await self._apply()

    def _unsent(self, earlier: int) -> bool:
        """Return whether this site, at its end, has to take part in a round of fragments that were last sent at a step."""
        keeps_own = any(isinstance(fragment.merge, Lerp) for fragment in self.layout.fragments)
        has_moved = earlier <= self.step if keeps_own else earlier < self.step
        others_may = self.step > self.member.start and has_moved and not self.head.last
        return others_may or self._live.has_work

    # ------------------------------------------------------------------ a round

    async def _send(self, due: Round) -> None:
        """Begin the next round that is not pending."""
        self.pace.rest()
        fragments = due.fragments
        if any(pending.fragments == fragments for pending in self._pending):
            work, live, sent = Work(), {}, None
            offer = self._offer(due, work, ())
        else:
            work = self._live.take_work(fragments)
            keeps_own = self.pace.has_stepped and isinstance(fragments[0].merge, Lerp)
            if not work.samples and (keeps_own or work.written):  # its weights differ from the anchors without training
                work = Work(1.0, due.period, work.written)
            offer = self._offer(due, work, fingerprint(self.history.anchors[fragment] for fragment in fragments))
            live = {fragment: await self._live.read(fragment) for fragment in fragments}
            sent = {fragment: flat for fragment, flat in live.items() if fragment.merge.needs_sent}
        outcome: asyncio.Future[Outcome | None]
        if self._pending:
            last = min(self.end, self.estimate) - 1
            outcome = self._tasks.spawn(self.sender.round_after(self._pending[-1].outcome, offer, live, last))
        else:
            outcome = self._tasks.spawn(self.sender.round(offer, live, is_early=offer.reached > self.step))
        self._pending.append(_Pending(fragments, work, sent, outcome))

    def _offer(self, due: Round, work: Work, anchors: tuple[float, ...]) -> Offer:
        """Return this site's offer, with the fingerprint of its ``anchors``."""
        is_tail = self.ended and self.step < due.step
        offer = Offer(
            site=self.member.site,
            name=self.options.name,
            step=due.step,
            reached=self.step if is_tail else due.step,
            samples=work.samples,
            steps=work.steps,
            loss=self._loss if math.isfinite(self._loss) else None,
            step_seconds=self.pace.step_seconds,
            dropped=self.standing.dropped,
            done=self.step >= self.end and not self._unsent(due.following_earlier),
            written=work.written,
            parent=self.head.digest,
            fingerprint=anchors,
        )
        if not self.layout.fitted:
            return offer
        masked = bool(due.fragments[0].sender.masked) or self.layout.sparse_changes
        # No later round would make up for what signs leave out of the last change.
        signs = due.signs and not masked and not is_tail
        return replace(self.pace.with_times(offer), signs=signs, masked=masked)

    async def _apply(self) -> None:
        """Wait for the oldest pending round, and apply it."""
        pending, history = self._pending[0], self.history
        outcome = await self._patience.for_a_round(pending.outcome)
        if outcome is None:
            await self._withdraw()
            return
        self._pending.popleft()
        record, result = outcome
        own = record.on_time.get(self.member.site)
        self.spoiled |= self.standing.not_finite > 0
        sound = not self.standing.not_finite and (own is None or not own.problem)
        if pending.work.written or record.is_written:  # weights from before and after a write must not be mixed
            sound = own is not None and own.weight > 0
        if own is None:
            self.pace.falls_behind()
        elif own.samples:  # an offer without pieces says nothing about the link
            self.pace.keeps_up()
        sent = pending.sent
        if sent is None:  # the live tensors keep their distance from the anchors
            sent = {fragment: history.anchors[fragment].values.clone() for fragment in pending.fragments}
        applied = await self._patience.for_a_round(history.apply(record, result, compare=True))
        if applied:
            for fragment in pending.fragments:
                await self._live.merge(history.anchors[fragment], sent.get(fragment), sound)
            await self._snapshots.follow_order()
        if not applied or not leads_on(outcome, self.member.site):
            await self._withdraw()
        if not applied or own is None:
            await self._patience.for_a_round(history.catch_up())
        if self.head is not record or record.merged is not None:
            await self._live.restart(self._held)
        if pending.work.written and not (sound and self.head is record):
            self.client.warn(
                f"step {record.step}: its written weights were not counted; it continues from the run's model"
            )
        self._jump_to(self.head.reached)
        self.pace.compare(own if self.head is record else None)
        self.pace.watch(late=own is None)
        self._tell_of_rung()

    async def _withdraw(self) -> None:
        """Forget the pending offers. Those that are on their way end first, since no round may get two of one site."""
        if self._pending:
            await self._patience.for_a_round(self._pending[-1].outcome)
        while self._pending:
            pending = self._pending.pop()
            self._live.give_back(pending.fragments, pending.work)

    def _tell_of_rung(self) -> None:
        setting = self.head.setting
        if setting is None or setting.stretched:
            return
        rung = Rung(setting.turn, setting.bits)
        if rung != self._rung and not self.ended:
            self._rung = rung
            self.client.say(f"step {self.step}: {rung}")

    # ------------------------------------------------------------------ without the store

    @property
    def _is_back(self) -> bool:
        return self._reunion is not None and self._reunion.done()

    async def _go_alone(self, waited_for: asyncio.Future[Any]) -> None:
        """Begin to take rounds without the store. The task that the site has given up on stays the first step of its way back."""
        pending = list(self._pending)
        self._pending.clear()
        anchors = {fragment: anchor.copy() for fragment, anchor in self.history.anchors.items()}
        head = self.head
        was_catching_up = not pending or waited_for is not pending[0].outcome
        if was_catching_up:  # its weights belong to an earlier record
            self._jump_to(head.reached)
        alone = Alone(self.layout, anchors, Apart(head.reached, head.samples), self.step)
        if head.setting is not None:
            alone.keep_turn(head.setting.turn)

        async def catch_up() -> None:
            await waited_for
            for each in pending:
                outcome = await each.outcome
                if outcome is not None and outcome[0].parent == self.head.digest:
                    await self.history.apply(*outcome)

        self._start_alone(alone, catch_up())
        if was_catching_up:
            await self._live.restart(self._held)
        else:
            for each in pending:  # the changes that it has sent are still in its weights
                self._live.give_back(each.fragments, each.work)
        if not self.ended:
            self.client.warn(
                f"step {self.step}: {self.client.store.url} does not answer; trains on alone until it does"
            )
        await self._save_copy()

    def _start_alone(self, alone: Alone, unfinished: Coroutine[Any, Any, None] | None) -> None:
        self._alone = alone
        self.pace.rest()
        self.pace.is_alone = True
        reunion = Reunion(alone, self.sender, lambda: self.step, lambda: self.end)
        self._reunion = self._tasks.spawn(reunion.run(unfinished))

    async def _rounds_alone(self, until: float) -> None:
        """Take the rounds up to a step."""
        assert self._alone is not None
        while self._alone.round.step <= until:
            await self._round_alone(self._alone)

    async def _round_alone(self, alone: Alone) -> None:
        due = alone.round.fragments
        work = self._live.take_work(due)
        finite = True
        for fragment in due:
            if work.samples or work.written:
                finite &= await alone.take(fragment, await self._live.read(fragment), self.step, work.written)
                await self._live.write(fragment, alone.anchors[fragment].values)
        self.spoiled |= not finite
        self.standing.checked(finite, self.options.name, self.step)
        alone.advance(work.samples if finite else 0.0, self.step, self.client.is_cut_off)

    async def _rejoin(self) -> None:
        """Continue in the run, which has taken over what this site trained alone, or does without it."""
        assert self._reunion is not None
        self._reunion.result()
        self._alone = self._reunion = None
        self.pace.is_alone = False
        for anchor in self.history.anchors.values():
            anchor.forget()
        await self._live.restart(self._held)
        await self._snapshots.follow_order()
        self._jump_to(self.head.reached)
        self.pace.watch(late=True)
        await self._save_copy()

    async def _end_alone(self) -> None:
        """Bring the last steps into this site's model, and wait for its way back."""
        alone, reunion = self._alone, self._reunion
        assert alone is not None
        assert reunion is not None
        while self._live.has_work:
            await self._round_alone(alone)
        await self._save_copy()
        if self.client.is_cut_off:
            self.client.warn(f"has nothing left to train, and waits for {self.client.store.url} to end with one model")
        try:
            await self._patience.at_the_end(reunion)
        except CutOffError:
            reunion.cancel()
            self._given_up = True
            line = f"ends with a model of its own, since {self.client.store.url} does not answer"
            if self._copy is not None:
                line += (
                    f"; `dopt export {self._copy.folder}` reads it, and the same command joins it with the run's later"
                )
            self.client.warn(line)
            return
        await self._rejoin()

    async def _save_copy(self) -> None:
        if self._copy is None:
            return
        if self._alone is None:
            await self._copy.save(self._held.values(), self.head.reached, None)
            return
        async with self._alone.stepping:
            await self._copy.save(self._held.values(), self._alone.step, self._alone.apart)

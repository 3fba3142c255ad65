"""One site of a run, as a training loop sees it."""

from __future__ import annotations

import asyncio
import copy
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, replace
from itertools import islice
from typing import Any

from torch import Tensor

from lightning_dopt.errors import RefusalError
from lightning_dopt_command.store import log
from lightning_dopt_command.store.calendar import Calendar, LoopReport
from lightning_dopt_command.store.log import Record, at

from . import gathering, joining, own_copy, reunion, snapshots, states
from . import start as starting
from .alone import Alone
from .history import History
from .joining import RunEntry
from .layout import Layout
from .live import Live, SiteWeights, tensors_of
from .member import Member
from .outages import Outages
from .own_copy import OwnCopy, Saved
from .pace import Pace
from .patience import SilentStoreError, may_train_alone
from .pretrained import Lookup, nothing
from .results import Result
from .rounds import StoreRounds
from .standing import Company, Standing
from .steps import StepCounter
from .tasks import Tasks
from .untrained import Untrained, UntrainedTensors
from .variates import SiteVariates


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

    Between these calls its event loop must run, for uploads and downloads. :mod:`.rounds` has the rounds through the store,
    and :mod:`.outages` those of a site that cannot reach it.

    Args:
        entry: The result of :func:`~.joining.enter`.
        layout: Layout of the model.
        weights: The live tensors.
        end: The run's step at which this site ends.
        estimate: The steps that the training loop will take otherwise. It becomes the end once the site has skipped steps.
        progress: The loop's first report, if it follows the run's calendar.
        started_at: The time from which this machine has wanted to train. It does not continue a run that has ended since.
    """

    member: Member
    history: History
    pace: Pace
    rounds: StoreRounds
    untrained_tensors: UntrainedTensors | None = None
    """The tensors without anchors, which a loop sets before :meth:`join`."""
    untrained: Untrained | None = None
    """Shares those. Runs of earlier releases do not."""
    variates: SiteVariates | None = None
    """The control variates, which a loop sets before :meth:`join`."""
    agrees_on_result = False
    """Whether the loop shares the weights that hooks write after the last round."""
    _origin: Saved | None = None
    """This machine's copy, if the untrained tensors come from there: it begins a new run, or the store is silent."""
    _outages: Outages
    _live: Live
    _company: Company
    _beating: asyncio.Future[None]

    def __init__(
        self,
        entry: RunEntry,
        layout: Layout,
        weights: SiteWeights,
        end: float = math.inf,
        estimate: float = math.inf,
        progress: LoopReport | None = None,
        started_at: float = math.inf,
    ) -> None:
        self.entry = entry
        self.layout = layout
        self.weights = weights
        self.client = entry.client
        self.options = entry.options
        self.counter = StepCounter(end, estimate, has_calendar=progress is not None)
        self._first_report = progress
        self._started_at = started_at
        self._epochs_of_copy = 0.0
        self.standing = Standing(self.client.warn)
        self.joined = False
        """Whether this site has the run's anchors."""
        self.created = False
        """Whether this site has brought the model into the run."""
        self._tasks = Tasks()
        self._synced_at = 0
        self._has_left = False
        self._agreed_hash: str | None = None
        self._is_newcomer = False
        """Whether the run had trained further than this site when it joined."""
        self.own_copy: OwnCopy | None = None
        self._copying: asyncio.Future[None] | None = None
        self._flushed: tuple[str, int] | None = None
        """The :attr:`model_id` and the step with which the live tensors got the final model."""

    # ------------------------------------------------------------------ start

    async def join(
        self,
        frozen: str = "",
        start: int = 0,
        own: Mapping[str, Any] | None = None,
        more: Mapping[str, Any] | None = None,
        pretrained: Callable[[], Lookup] = lambda: nothing,
        run: str | None = None,
    ) -> dict[str, Any]:
        """Give the live tensors the run's anchors, and move :attr:`step` to the run's. A new run starts from them.

        Args:
            frozen: Hash of the weights that are not trained.
            start: The step of the checkpoint that this site resumes from; a new run begins there.
            own: From :meth:`state_dict`. If the run has not moved since, the site continues exactly where it was.
            more: Entries for the description of the model, such as ``facts``.
            pretrained: See :attr:`History.pretrained`.
            run: The creator of the run that the checkpoint is of, if that is known.

        Returns:
            The description of the run's model.

        Raises:
            ValueError: the run has a different model.
        """
        about = {"frozen": frozen, "start": start, "end": self.last_step, "creator": self.entry.token, **(more or {})}
        if self.untrained_tensors is not None:
            about["untrained"] = self.untrained_tensors.hashes
        model = await self._agree_on_model(about)
        self.history.pretrained = pretrained
        resumed = starting.Resumed(start, own, is_of_run=run == model["creator"] or (run is None and own is not None))
        saved = await own_copy.of_run(self.entry, model["creator"])
        is_away = not await self._load_history(model, saved, resumed)
        await self._load_untrained(model, start)
        self._is_newcomer = start < self.head.reached
        alone = await self._load_live(saved, resumed, is_away)
        calendar = self.history.calendar
        if calendar is not None and (calendar.ended or self.head.reached >= calendar.last_step(self.member.progress)):
            self.counter.end_here()
        if not (self.ended or is_away):
            await starting.withdraw_goodbyes(self.member)
        has_only_copy = self.history.first_upload is not None
        self._start_tasks()
        if alone is not None:
            self._outages.start(alone, self._enter_late() if is_away else None)
        self._follow_calendar()
        self.joined = True
        # The host needs no copy, since its folder has the whole run.
        if self.options.folder is not None and not self.entry.hosts:
            await self._begin_own_copy(model, at_once=has_only_copy)
        return model

    async def _load_history(self, model: Mapping[str, Any], saved: Saved | None, resumed: starting.Resumed) -> bool:
        """Load the run's present anchors. Return ``False`` if the store is silent, so that they are the ``saved`` ones."""

        async def load() -> None:
            await joining.confirm(self.entry)
            await starting.load_run(self.history, self.created, saved, lambda: self._load_if_begun(model, resumed.step))

        # The step of another run's checkpoint cannot be checked without the store.
        may_use_copy = resumed.is_of_run or resumed.step <= model["start"]
        copy = await starting.load_run_or_copy(self.history, load, saved if may_use_copy else None)
        if copy is not None:
            self._origin = copy
            self.entry.copy = copy.client
            self.untrained = None  # the silence may have interrupted their download
        elif self.entry.has_calendar:
            await self._open_calendar()
        return copy is None

    async def _enter_late(self) -> None:
        await joining.confirm(self.entry)
        await starting.withdraw_goodbyes(self.member)

    async def _begin_own_copy(self, model: Mapping[str, Any], at_once: bool) -> None:
        self.own_copy = OwnCopy(self.entry, model, self._tasks)
        frozen_here = nothing if self.untrained is None else self.untrained.tensors.peek
        self._copying = self._tasks.spawn(self.own_copy.describe_run(frozen_here))
        if at_once:
            await self._save_copy(reads_module=False)
            await self.own_copy.wait()

    async def _agree_on_model(self, about: dict[str, Any]) -> dict[str, Any]:
        """Propose this site's model or check it against the run's, create its anchors, and return the run's description."""
        entry = self.entry
        fitted = self.layout.plan.fit_link and entry.format > 1 and self.options.closer is None
        rotates = self.layout.wants_rotation and entry.format >= 3
        self.layout = self.layout.with_options(self.layout.wide, fitted, rotates)
        saved = await starting.copy_to_host(entry, self.layout.describe() | about)
        if saved is not None:
            about["start"] = saved.record.step
            self.layout = self.layout.with_options(self.layout.wide, fitted, saved.model.get("rotates", False))
            self._epochs_of_copy = gathering.epochs_of_copy(saved.record, self._first_report)
            if "untrained" in saved.model:
                self._origin = saved
                about["untrained"] = saved.model["untrained"]
        model = await joining.model_of_run(entry, self.layout.describe() | about)
        # A run of an earlier release keeps its own layout.
        self.layout = self.layout.as_in(model)
        joining.check_model(self.client, model, self.layout.describe() | about)

        self.created = model["creator"] == entry.token
        self.standing.fitted = self.layout.fitted
        self.member = Member(**vars(entry), layout=self.layout, start=model["start"], progress=self._first_report)
        self.member.small_bytes = reunion.small_bytes()
        self._company = Company(entry.number, self.layout.rounds_per_period, self.client.say, entry.founder)
        self._live = Live(self.weights, self.layout.fragments)
        anchors = await self._live.as_anchors(sends=True)
        if saved is not None and not await saved.load(anchors, self.layout):
            raise RefusalError("this machine's copy is damaged; host the run on another one, or use a different --dir")
        self.history = History(self.member, anchors, self._on_applied)
        return model

    def accept_end(self) -> None:
        """Let :meth:`join` leave a run that has ended as it is, whenever this machine was started."""
        self._started_at = -math.inf

    async def _open_calendar(self) -> None:
        """Agree on a calendar, if this machine begins the run or continues it after an end."""
        head = self.head
        if head.step == self.member.start:
            epochs = self._epochs_of_copy
        elif head.calendar and not self.stopped and gathering.continues(head, self.member.progress, self._started_at):
            epochs = head.calendar.epochs
            self.history.continues = head
        else:
            return
        self.member.openings[head.step] = await gathering.open_calendar(self.member, head, epochs)

    async def _load_if_begun(self, model: Mapping[str, Any], start: int) -> None:
        # The first machine stores the constants only after the wait for the machines that start with it.
        if self.created or self.head.step > self.member.start:
            await self._load_untrained(model, start)

    async def _load_untrained(self, model: Mapping[str, Any], start: int) -> None:
        if self.untrained is not None or self.untrained_tensors is None or "untrained" not in model:
            return
        self.untrained = Untrained(self.untrained_tensors, self.history, self._tasks)
        if self._origin is not None:
            await self.untrained.load(self._origin.client, self._origin.model, start)
        elif self.untrained_tensors.hashes or self.untrained_tensors.nbytes:
            await self.untrained.load(self.client, model, start)
            await self.history.catch_up()

    async def _load_live(self, saved: Saved | None, resumed: starting.Resumed, is_away: bool) -> Alone | None:
        """Set the live tensors and the step. Return the site's own model if it was training alone, and continues so."""
        if may_train_alone(self.member) and not self.history.stopped:
            alone = await starting.resume_alone(self.history, self._live, saved, resumed, is_away)
            if alone is not None:
                self.counter.step = alone.step
                return alone
        await starting.continue_in_run(self.history, self._live, resumed.step, resumed.own)
        own = resumed.own or {}
        if self.variates is not None and "variates" in own and own["head"] == self.head.digest:
            self.variates.load_state_dict(own["variates"])
        self.counter.step = resumed.step
        self.counter.jump_to(self.head.reached)
        return None

    def _start_tasks(self) -> None:
        heartbeats = self.history.heartbeats
        self.pace = pace = Pace(self.history, heartbeats, self._tasks, lambda: self.step)
        self.rounds = StoreRounds(self.counter, self._live, pace, self.standing)
        self.rounds.sender.variates = self.variates
        self._outages = Outages(self.rounds)
        self._beating = self._tasks.spawn(heartbeats.beat(pace.step, pace.beat, pace.heartbeats_wanted))
        has_rounds = self.head.step > self.member.start
        if not has_rounds:
            pace.keeps_up()
        pace.watch(joins=has_rounds or self.options.min_sites == 1)

    def _on_applied(self, result: Result) -> None:
        """Follow each round that the history applies, also those that it replays."""
        self.standing.on_applied(result)
        if not self.joined:
            return
        if self._outages.alone is not None:
            self._outages.alone.on_applied(result.record, result.round.fragments, self.member.site)
        else:
            self._company.on_applied(result.record)

    # ------------------------------------------------------------------ the model

    async def lacks_constants(self) -> bool:
        """Return whether no site has stored what an exported model needs besides the anchors."""
        if self._outages.alone is not None:
            return False
        try:
            return not await self.rounds.patience.for_seconds(self.client.names(log.CONSTANTS), 0.0)
        except SilentStoreError as error:
            error.task.cancel()
            return False

    async def store_constants(self, blob: bytes, groups: Sequence[snapshots.Blob] = ()) -> None:
        """Upload what an exported model needs besides the anchors, asynchronously."""
        self._tasks.spawn(snapshots.write_constants(self.client, self.member.site, blob, groups))

    @property
    def head(self) -> Record:
        """The last record that this site has applied."""
        return self.history.head

    @property
    def model_id(self) -> str:
        """A text that changes whenever :meth:`anchors` do."""
        if self._outages.alone is not None:
            return f"alone after {self._outages.alone.step}"
        return self.head.digest

    def make_room(self) -> None:
        """Free as much memory as a copy of the model takes, until the next outer step."""
        # The return to the run uses all anchors in the background.
        if self._outages.alone is not None:
            return
        for anchor in self.history.anchors.values():
            anchor.offload()
        self.layout.fragments[0].release_memory()

    def anchors(self) -> dict[str, Tensor]:
        """Return the run's model after :attr:`head`, or this site's while it trains alone. The next round changes it."""
        if self._outages.alone is not None:
            return tensors_of(self._outages.alone.anchors)
        return tensors_of(self.history.anchors)

    @property
    def added(self) -> list[str]:
        """The names of the weights that have got :meth:`anchors` after the start of the run."""
        model = self._outages.alone or self.history
        return [name for fragment in list(model.anchors)[self.layout.first_count :] for name in fragment.names]

    async def state_dict(self, copies: bool = True, copies_live: bool = False) -> dict[str, Any] | None:
        """Return the state that only this site has; ``None`` while a round is pending, which moves the run anyway.

        Without ``copies`` its tensors change with the next step, except for the live ones with ``copies_live``.
        """
        if self.rounds.pending:
            return None
        alone = self._outages.alone
        if alone is not None:
            # During a return, the anchors lack many steps.
            held = alone.anchors.values() if alone.holds else ()
            fragments = [await self._live.state_of(anchor, copies, copies_live) for anchor in held]
            return {"head": "", "step": self.step, "fragments": fragments, "apart": asdict(alone.apart)}
        fragments = [await self._live.state_of(anchor, copies, copies_live) for anchor in self.history.anchors.values()]
        state = {"head": self.head.digest, "step": self.step, "fragments": fragments}
        if self.variates is not None:
            variates = self.variates.state_dict()
            state["variates"] = copy.deepcopy(variates) if copies else variates
        return state

    async def _save_copy(self, reads_module: bool = True) -> None:
        """Update the copy of the model on this machine's disk, if it keeps one."""
        if self.own_copy is None:
            return
        if self.untrained is not None and reads_module:
            await self.own_copy.save_state(self.step, self.member.site, await self.untrained.changed())
        alone = self._outages.alone
        if alone is None:
            await self.own_copy.save(self.history.anchors.values(), self.head.reached, None, self.calendar, self.head)
            return
        async with alone.stepping:
            await self.own_copy.save(alone.anchors.values(), alone.step, alone.apart, self.calendar, self.head)

    # ------------------------------------------------------------------ steps

    @property
    def step(self) -> int:
        """The step of the run that this site has reached."""
        return self.counter.step

    @property
    def skipped(self) -> int:
        """Steps of the run that this site has not taken."""
        return self.counter.skipped

    @property
    def end(self) -> float:
        """The step of the run at which this site ends."""
        return self.counter.end

    @end.setter
    def end(self, step: float) -> None:
        self.counter.end = step

    @property
    def ended(self) -> bool:
        """Whether there is nothing left to train."""
        return self.step >= self.end or self.history.stopped

    @property
    def stopped(self) -> bool:
        """Whether ``dopt stop`` has ended the run."""
        return self.history.stopped and self.head.stopped

    @property
    def calendar(self) -> Calendar | None:
        """The calendar that this site follows, if any."""
        calendar = self.history.calendar
        alone = self._outages.alone
        if calendar is None or alone is None:
            return calendar
        return calendar.alone(self.member.site, self.member.report(), max(alone.apart.step, calendar.step))

    def report(self, progress: LoopReport, skips: bool) -> None:
        """Take the loop's report for the next offers. A loop that ``skips`` reads less in a step of the run."""
        if skips and self._outages.alone is None:
            progress = replace(progress, rate=progress.rate * self.pace.share)
        self.member.progress = progress

    def _follow_calendar(self) -> None:
        calendar = self.calendar
        if calendar is None:
            return
        self.counter.estimate = max(calendar.last_step(self.member.progress), self.step + 1)
        if calendar.ended:
            self.counter.end_here()

    @property
    def last_step(self) -> int | None:
        """The step at which this site expects to end, if that is known."""
        if not math.isfinite(self.counter.expected_end):
            return None
        return int(self.counter.expected_end)

    @property
    def next_sync(self) -> int:
        """The next step after which :meth:`sync` is due."""
        alone = self._outages.alone
        if alone is not None and self._outages.can_rejoin:
            step = alone.step + 1
        elif alone is not None:
            step = max(alone.round.step, self._synced_at + 1)
        elif self.pace.offers_ahead:
            step = self._synced_at + 1
        else:
            step = self.rounds.next_event
        return int(min(step, self.end))

    @property
    def due(self) -> bool:
        """Whether :meth:`sync` must be called before the next step."""
        return self.step >= self.next_sync

    def skip(self, until: float = math.inf) -> int:
        """Skip the steps that this site has no time for, but never the step ``until``. Return their number."""
        if self._outages.alone is not None:
            return 0
        if self.counter.has_calendar:
            self.counter.next_stop = until
        needed = self.next_sync
        # Such a site syncs after each of its steps, and may pass the rounds for which it has offered already.
        if self.pace.offers_ahead:
            needed = next(self.rounds.unsent_rounds()).step
        steps_left = int(min(needed, self.counter.expected_end, until)) - self.step
        skips = self.pace.skips(steps_left)
        self.counter.jump_to(self.step + skips)
        return skips

    def stepped(self, seconds: float) -> None:
        """Count an optimizer step, and the time that it took."""
        self.counter.step += 1
        self.pace.stepped(seconds)
        for work in self._live.work.values():
            work.steps += 1

    def trained(self, samples: float, loss: float = math.nan) -> None:
        """Count the samples or tokens since the last call, which the site's weight follows, and note their mean loss."""
        if samples:
            self._live.loss = loss
        for work in self._live.work.values():
            work.samples += samples

    def overwritten(self) -> None:
        """Note that the user's code has overwritten the weights. The next round of each fragment offers them as they are."""
        if self._flushed is not None:
            if not (self.agrees_on_result and self.head.last):
                self.client.warn(
                    "weights that were written after the last round stay on this machine; `dopt export` lacks them"
                )
            return
        self.rounds.wrote_as_newcomer = False
        for fragment in self.layout.fragments:
            self._live.work[fragment].written = True

    async def after_first_step(self, written: bool, sees_writes: bool) -> None:
        """Keep a layer that initializes itself from its first batch from replacing what the run has learned.

        Args:
            written: Whether the user's code has overwritten weights since this site has joined.
            sees_writes: Whether the loop can tell such a write from the optimizer's update.
        """
        if not self._is_newcomer:
            if written:
                self.overwritten()
                self.rounds.wrote_as_newcomer = not self.created
            return
        if written:
            self.client.warn("its first step has overwritten weights; it continues from the run's model instead")
        if written or not sees_writes:
            await self.weights.write(self.anchors())

    async def sync(self) -> None:
        """Apply the round that is due, and begin the next. :attr:`step` jumps if the run has moved on."""
        self._tasks.raise_errors()
        # A validation or a checkpoint may have freed copies of the model.
        self.layout.fragments[0].release_memory()
        self.standing.spoiled = False
        try:
            await self._take_due_rounds()
        except SilentStoreError as error:
            await self._begin_outage(error)
        self._synced_at = self.step
        self._follow_calendar()
        if self.untrained is not None and self._outages.alone is None and not self.ended:
            await self.untrained.store_if_due(self.pace.heartbeats.behind(), self.rounds.freezing.waiting)
        if self.ended:
            await self._flush()
        elif self.own_copy is not None and self.own_copy.is_due:
            await self._save_copy()

    async def _take_due_rounds(self) -> None:
        if self._outages.can_rejoin:
            await self._rejoin()
        if self._outages.alone is not None:
            await self._outages.take_due()
        else:
            await self.rounds.take_due()

    async def _begin_outage(self, error: SilentStoreError) -> None:
        await self._outages.begin(error.task)
        await self._save_copy()

    async def _rejoin(self) -> None:
        await self._outages.rejoin()
        await self._save_copy()

    # ------------------------------------------------------------------ end

    async def finish(self) -> None:
        """Contribute the steps since the last round, leave the anchors in the live tensors, and ensure a snapshot of them."""
        await self._flush()
        if not (self.head.last or self._outages.has_given_up) and self.entry.has_calendar:
            self.client.warn(
                f"leaves at step {self.step} while other machines keep training, so its model is not the run's last; "
                "`dopt export` writes that one once the run has ended"
            )
        await self.agree_on_untrained(states.LAST)
        await self._save_copy()
        if not self._outages.has_given_up:
            try:
                await self.rounds.patience.at_the_end(self._say_goodbye())
            except SilentStoreError:
                self.client.warn("has the final model, but could not report that because the store is unreachable")
        if self.own_copy is not None:
            await self.own_copy.wait()
        self.close()

    async def _flush(self) -> None:
        """Offer in the next round of each fragment, which takes the mean of the sites if all have ended."""
        self.counter.end_here()
        while not self._outages.has_given_up:
            try:
                await self._take_last_rounds()
                break
            except SilentStoreError as error:
                await self._begin_outage(error)
        # Machines learn of an early stop a few steps apart, and all end at the last of these.
        if self.history.stopped and self.head.ends_run:
            self.counter.end = max(self.end, self.head.reached)
            self.counter.jump_to(self.head.reached)
        # A second flush must not undo what hooks have written since the first, such as the best weights.
        if self._flushed != (self.model_id, self.step):
            self._flushed = self.model_id, self.step
            await self.weights.write(self.anchors())
            self.rounds.freezing.cancel()

    async def agree_on_untrained(self, name: str) -> None:
        """Call :meth:`agree_on` for the untrained tensors that have changed, unless sites have agreed on these values."""
        if self.untrained is None or not self.untrained.tensors.nbytes or not self.head.last:
            return
        if self._agreed_hash is None or self._agreed_hash != await self.untrained.hash():
            await self.agree_on(name, await self.untrained.changed())
            self._agreed_hash = await self.untrained.hash()

    async def agree_on(self, name: str, own: Mapping[str, Tensor]) -> None:
        """After the run's last round, give these tensors the values that all sites end with; see :mod:`.states`."""
        if self.untrained is None or not self.head.last or self._outages.has_given_up:
            return
        try:
            agreed = await self.rounds.patience.at_the_end(self.untrained.agree(name, own))
        except SilentStoreError as error:
            error.task.cancel()
            self.client.warn("keeps its own moving averages and buffers, since the store is unreachable")
            return
        tensors = self.untrained.tensors
        # Caches may have another shape on each rank by now.
        await tensors.take({key: values for key, values in agreed.items() if key not in tensors.optional})
        if self.own_copy is not None and name == states.RESULT:
            await self.own_copy.save_state(self.head.reached, name, agreed or own)

    async def _take_last_rounds(self) -> None:
        if self._outages.alone is not None:
            await self._outages.take_last()
            # The copy comes before the wait, which may end without the store.
            await self._save_copy()
            await self._outages.wait_for_reunion()
            if self._outages.has_given_up:
                await self._outages.take_last()
                self._warn_of_own_model()
                return
            await self._rejoin()
        await self.rounds.take_last()

    def _warn_of_own_model(self) -> None:
        line = f"finished with an unmerged model, since {self.client.store.url} is unreachable"
        if self.own_copy is not None:
            line += f"; `dopt export {self.own_copy.folder}` reads it, and rerunning the same command merges it into the run"
        self.client.warn(line)

    async def _say_goodbye(self) -> None:
        # This must follow the last offer, since no round waits for a site that has left.
        await self._announce_leaving()
        self._tasks.spawn(self.client.decide(f"{log.ENDED}/{self.member.site}", b"{}", alone=True))
        await self.rounds.snapshots.ensure()
        self.pace.stop_watching()
        self.rounds.sender.cancel()
        self._beating.cancel()
        # The copy would wait for ever for constants that no site has stored.
        if self._copying is not None and not await self.client.names(log.CONSTANTS):
            self._copying.cancel()
        await self._tasks.wait()
        await self.pace.heartbeats.withdraw()

    async def leave(self) -> None:
        """Keep this machine's copy of the model, and announce that this site leaves, so that no round waits for it."""
        if not self.joined or self._has_left:
            return
        if self.own_copy is not None and not self.history.changing:
            await self._save_copy(reads_module=False)  # the other ranks may be gone
            await self.own_copy.wait()
        await self._announce_leaving()

    async def _announce_leaving(self) -> None:
        if self._has_left or self.head.last:
            return
        self._has_left = True
        # The last pending round has this site's offer, so the next one would expect it.
        for due in islice(self.layout.rounds_after(self.head), len(self.rounds.pending) + 1):
            await self.client.write(at("offers", due.step, self.member.site + log.LEFT), b"{}")

    def close(self) -> None:
        """Cancel what runs in the background."""
        self._tasks.cancel()

"""One site of a run, as a training loop sees it."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from torch import Tensor

from lightning_dopt_command.store.log import Record

from . import agreement, reunion, snapshots
from .features.base import SiteFeature
from .history import History
from .joining import RunEntry
from .keeping import CopyKeeper
from .layout import Layout
from .live import Live, SiteWeights, tensors_of
from .member import Member
from .modes import Mode, Offline, Online
from .pace import Pace
from .patience import SilentStoreError
from .presence import Presence
from .pretrained import Lookup, nothing
from .results import Result
from .rounds import StoreRounds
from .standing import Standing
from .start import Resumed, Start
from .steps import StepCounter
from .tasks import Tasks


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

    Between these calls its event loop must run, for uploads and downloads. Its :attr:`mode` takes the rounds.

    Args:
        entry: The result of :func:`~.joining.enter`.
        layout: Layout of the model.
        weights: The live tensors.
        end: The run's step at which this site ends.
        estimate: The steps that the training loop will take otherwise. It becomes the end once the site has skipped steps.
        features: Their hooks are called in this order.
    """

    # From :meth:`join` on:
    member: Member
    history: History
    live: Live
    pace: Pace
    rounds: StoreRounds
    mode: Mode
    presence: Presence
    created: bool
    """Whether this site has brought the model into the run."""
    is_newcomer: bool
    """Whether the run had trained further than this site when it joined."""

    def __init__(
        self,
        entry: RunEntry,
        layout: Layout,
        weights: SiteWeights,
        end: float = math.inf,
        estimate: float = math.inf,
        features: Sequence[SiteFeature] = (),
    ) -> None:
        self.entry = entry
        self.layout = layout
        self.weights = weights
        self.client = entry.client
        self.options = entry.options
        self.counter = StepCounter(end, estimate)
        self.standing = Standing(self.client.warn)
        self.tasks = Tasks()
        self.keeper = CopyKeeper(self)
        self.features = features
        for feature in features:
            feature.site = self

    # ------------------------------------------------------------------ join

    async def join(
        self,
        about: Mapping[str, Any] | None = None,
        resumed: Resumed | None = None,
        pretrained: Callable[[], Lookup] = lambda: nothing,
        wanted_since: float = math.inf,
        admit: Callable[[Mapping[str, Any]], Awaitable[None]] | None = None,
    ) -> dict[str, Any]:
        """Give the live tensors the run's anchors, and move :attr:`step` to the run's. A new run starts from them.

        Args:
            about: Entries for the description of the model, such as ``facts``.
            resumed: The checkpoint that this site resumes from.
            pretrained: See :attr:`History.pretrained`.
            wanted_since: The time from which this machine has wanted to train. It does not continue a run that has ended since.
            admit: Gets the description of the run's model if that fits, and may refuse before this site takes part.

        Returns:
            The description of the run's model.

        Raises:
            ValueError: the run has a different model.
        """
        resumed = resumed or Resumed()
        own = {"frozen": "", "start": resumed.step, "end": self.last_step, "creator": self.entry.token, **(about or {})}
        self.layout, model, hosted = await agreement.agree_on_model(self.entry, self.layout, own, self.features)
        if admit is not None:
            await admit(model)
        self.created = model["creator"] == self.entry.token
        self.member = Member(**vars(self.entry), layout=self.layout, start=model["start"])
        self.member.small_bytes = reunion.small_bytes()
        self.live = Live(self.weights, self.layout.fragments)
        self.history = History(self.member, await agreement.first_anchors(self.live, self.layout, hosted))
        self.history.pretrained = pretrained

        start = Start(self.entry, self.history, model, resumed, wanted_since)
        await start.load_anchors(self.features)
        self.is_newcomer = resumed.step < self.head.reached
        own_model = await start.load_live(self.live, self.counter, self.features)

        has_only_copy = self.history.first_upload is not None
        self.pace = Pace(self.history, self.history.heartbeats, self.tasks, lambda: self.step)
        self.rounds = StoreRounds(self.counter, self.live, self.pace, self.standing, self.features)
        self.presence = Presence(self.entry, self.rounds)
        self.mode = Online(self) if own_model is None else Offline(self, own_model, self.presence.enter_late)
        for feature in self.features:
            feature.joined()
        if not (self.ended or start.is_offline):
            await self.presence.withdraw_goodbyes()
        self.presence.begin()
        self.mode.begin()
        self.history.on_record = self._on_record
        await self.keeper.begin(model, at_once=has_only_copy)
        return model

    def _on_record(self, result: Result) -> None:
        self.standing.on_applied(result)
        self.mode.on_record(result)

    async def store_constants(self, blob: bytes, groups: Sequence[snapshots.Blob] = ()) -> None:
        """Upload what an exported model needs besides the anchors, asynchronously."""
        self.tasks.spawn(snapshots.write_constants(self.client, self.member.site, blob, groups))

    # ------------------------------------------------------------------ where it stands

    @property
    def head(self) -> Record:
        """The last record that this site has applied."""
        return self.history.head

    def anchors(self) -> dict[str, Tensor]:
        """Return the run's model after :attr:`head`, or this site's while it is offline. The next round changes it."""
        return tensors_of(self.mode.anchors)

    @property
    def step(self) -> int:
        """The step of the run that this site has reached."""
        return self.counter.step

    @property
    def skipped(self) -> int:
        """Steps of the run that this site has not taken."""
        return self.counter.skipped

    @property
    def last_step(self) -> int | None:
        """The step at which this site expects to end, if that is known."""
        if not math.isfinite(self.counter.expected_end):
            return None
        return int(self.counter.expected_end)

    @property
    def ended(self) -> bool:
        """Whether there is nothing left to train."""
        return self.rounds.ended

    @property
    def stopped(self) -> bool:
        """Whether ``dopt stop`` has ended the run."""
        return self.history.stopped and self.head.stopped

    @property
    def next_sync(self) -> int:
        """The next step after which :meth:`sync` is due."""
        return int(min(self.mode.next_sync(), self.counter.end))

    @property
    def due(self) -> bool:
        """Whether :meth:`sync` must be called before the next step."""
        return self.step >= self.next_sync

    # ------------------------------------------------------------------ sync

    def skip(self, until: float = math.inf) -> int:
        """Skip the steps that this site has no time for, but never the step ``until``. Return their number."""
        return self.mode.skip(until)

    def stepped(self, seconds: float | None = None) -> None:
        """Count an optimizer step. If its time is not known yet, tell :meth:`Pace.stepped` before the next sync."""
        self.counter.step += 1
        if seconds is not None:
            self.pace.stepped(seconds)
        self.live.stepped()

    def trained(self, samples: float, loss: float = math.nan) -> None:
        """Count the samples or tokens since the last call, which the site's weight follows, and note their mean loss."""
        self.live.trained(samples, loss)

    def overwritten(self) -> None:
        """Note that the user's code has overwritten the weights. The next round of each fragment offers them as they are."""
        if not self.mode.has_last_model:
            self.rounds.wrote_as_newcomer = False
            self.live.overwritten()
        elif not self.head.last:
            self.client.warn("it has left the run, so the weights that were written since stay on this machine")

    async def sync(self) -> None:
        """Apply the round that is due, and begin the next. :attr:`step` jumps if the run has moved on."""
        self.tasks.raise_errors()
        # A validation or a checkpoint may have freed copies of the model.
        self.layout.fragments[0].release_memory()
        self.standing.spoiled = False
        try:
            await self.mode.take_due()
        except SilentStoreError as silence:
            await Offline.begin_after(self, silence.task)
        self.counter.synced_at = self.step
        for feature in self.features:
            await feature.after_sync()
        if self.ended:
            await self._take_last_rounds()
        else:
            await self.keeper.save_if_due()

    # ------------------------------------------------------------------ finish

    async def finish(self) -> None:
        """Contribute the steps since the last round, leave the anchors in the live tensors, and ensure a snapshot of them."""
        await self._take_last_rounds()
        for feature in self.features:
            await feature.finish()
        await self.keeper.save()
        if self.mode.is_online:
            await self.presence.say_goodbye(self.keeper)
        await self.keeper.wait()
        self.close()

    async def _take_last_rounds(self) -> None:
        self.counter.end_here()
        while True:
            try:
                await self.mode.take_last()
                return
            except SilentStoreError as silence:
                await Offline.begin_after(self, silence.task)

    async def leave(self) -> None:
        """Keep this machine's copy of the model, and announce that this site leaves, so that no round waits for it."""
        if self.presence.has_left:
            return
        if not self.history.changing:
            await self.keeper.save(reads_module=False)  # the other ranks may be gone
            await self.keeper.wait()
        await self.presence.announce_leaving()

    def close(self) -> None:
        """Cancel what runs in the background."""
        self.tasks.cancel()

"""The steps by which a site gets its first model: from the run, from its own copy, or from its time offline."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Awaitable, Mapping, Sequence
from typing import Any, NamedTuple

from lightning_dopt.errors import RefusalError
from lightning_dopt_command.store import places, series, stopping
from lightning_dopt_command.store.client import running

from . import joining, own_copy
from .alone import Alone, Apart
from .closing import BEATING_SITES
from .features.base import SiteFeature
from .history import History
from .joining import RunEntry
from .live import Live, tensors_of
from .member import Member
from .own_copy import Saved
from .steps import StepCounter

_JOINING_BEAT = 2.0  # seconds between the heartbeats of a site that is loading the model


class Resumed(NamedTuple):
    """The checkpoint from which a site starts."""

    step: int = 0
    """A new run begins there."""
    own: Mapping[str, Any] | None = None
    """From :meth:`~.modes.Mode.state_dict`. If the run has not moved since, the site continues exactly where it was."""
    run: str | None = None
    """The creator of the run that the checkpoint is of, if that is known."""


class Start:
    """One start of a site, after it has agreed on the run's model.

    Args:
        entry: Its entry into the run.
        history: Its history, with anchors of its own.
        model: The description of the run's model.
        resumed: Its checkpoint.
        wanted_since: The time from which this machine has wanted to train.
    """

    def __init__(
        self, entry: RunEntry, history: History, model: Mapping[str, Any], resumed: Resumed, wanted_since: float
    ) -> None:
        self.entry = entry
        self.history = history
        self.model = model
        self.resumed = resumed
        self.wanted_since = wanted_since
        self.copy: Saved | None = None
        """This machine's own copy of the run."""
        self.is_offline = False
        """Whether the store is silent, so that the anchors are those of that copy."""
        self._is_of_run = resumed.run == model["creator"] or (resumed.run is None and resumed.own is not None)

    async def load_anchors(self, features: Sequence[SiteFeature]) -> None:
        """Load the run's present anchors. If the store is or falls silent, take those of this machine's own copy."""
        history = self.history
        self.copy = await own_copy.of_run(self.entry, self.model["creator"])
        # The step of another run's checkpoint cannot be checked without the store.
        may_use_copy = self._is_of_run or self.resumed.step <= self.model["start"]
        if self.copy is None or not may_use_copy or not _allows_start(history.member, self.copy):
            await self._load_run(features)
        elif history.client.is_cut_off or not await _ends_before_silence(history, self._load_run(features)):
            self.is_offline = await self._load_copy(self.copy)
            if not self.is_offline:
                await self._load_run(features)
        for feature in features:
            await feature.prepare(self)

    async def _load_run(self, features: Sequence[SiteFeature]) -> None:
        """Load from the store. Fitted rounds grow meanwhile, or a slow link could never catch up with them."""
        await joining.confirm(self.entry)
        history = self.history
        member = history.member
        created = self.model["creator"] == member.token
        heartbeats = history.heartbeats
        heartbeats.is_behind = member.layout.fitted and not created and member.number < BEATING_SITES
        with running(heartbeats.beat(lambda: 0, interval=lambda: _JOINING_BEAT, wanted=lambda: heartbeats.is_behind)):
            await history.begin(created, self.copy)
            for feature in features:
                await feature.download(self)
        # Records never change, so `dopt stop --undo` shows only in the missing request.
        if history.head.stopped and not await stopping.is_requested(history.client):
            history.continues = history.head

    async def _load_copy(self, copy: Saved) -> bool:
        history = self.history
        if not await history.continue_from(copy, as_placeholder=True):
            return False
        if history.head.calendar is None and copy.record.calendar is not None:
            history.member.openings[history.head.step] = copy.record.calendar
        self.entry.copy = copy.client
        return True

    async def load_live(self, live: Live, counter: StepCounter, features: Sequence[SiteFeature]) -> Alone | None:
        """Set the live tensors and the step. Return the site's own model if it continues offline."""
        history = self.history
        if history.member.may_train_offline and not history.stopped:
            own_model = await self._resume_offline(live, self.copy)
            if own_model is not None:
                counter.step = own_model.step
                return own_model
        step, own, _ = self.resumed
        if await _continue_in_run(history, live, step, own):
            assert own is not None
            for feature in features:
                if feature.name in own:
                    feature.load_state_dict(own[feature.name])
        counter.step = step
        counter.jump_to(history.head.reached)
        return None

    async def _resume_offline(self, live: Live, saved: Saved | None) -> Alone | None:
        """Take up training offline, if the store is silent, or if this machine has work that the run lacks.

        The live tensors get the model that the machine had: that of its own copy, or that of its checkpoint if it is newer.
        """
        history = self.history
        resumed = self.resumed
        if saved is not None and not saved.is_damaged and saved.record.step >= resumed.step:
            step = saved.record.step
            apart = _work_to_bring(history, step, saved.apart, history.head.reached, self.is_offline)
            if apart is None:
                return None
            anchors = {fragment: anchor.copy() for fragment, anchor in history.anchors.items()}
            if not self.is_offline and not await saved.load(anchors):
                del anchors
                return await self._resume_offline(live, None)
        else:
            step = resumed.step
            stored = (resumed.own or {}).get("apart")
            apart = _work_to_bring(
                history, step, Apart(**stored) if stored else None, history.round.following, self.is_offline
            )
            if apart is None or not self._is_of_run:
                return None
            anchors = {fragment: anchor.copy() for fragment, anchor in history.anchors.items()}
            for fragment, anchor in anchors.items():  # the checkpoint has the weights, but no outer momentum
                anchor.values.copy_(await live.read(fragment))
        client = history.client
        if self.is_offline:
            client.warn(
                f"{client.store.url} is unreachable; this machine trains on its own, from its copy of step {step}"
            )
        else:
            client.say(f"continues from step {step}, up to which it had trained alone")
        await live.weights.write(tensors_of(history.anchors | anchors))
        return Alone(history.member.layout, anchors, apart, step)


def _allows_start(member: Member, saved: Saved) -> bool:
    calendar = saved.record.calendar
    # Only the store knows what has followed an end.
    if saved.head is None or saved.head.last or (calendar is not None and calendar.ended):
        return False
    return member.may_train_offline


async def _ends_before_silence(history: History, work: Awaitable[None]) -> bool:
    with running(work) as (task,):
        while not task.done():
            if history.client.is_cut_off and not history.changing:
                return False
            await asyncio.wait([task], timeout=1.0)
        task.result()
        return True


def _work_to_bring(history: History, step: int, apart: Apart | None, furthest: int, is_offline: bool) -> Apart | None:
    """Return where a model of a step has parted from the run's; ``None`` if the site continues from the run's.

    ``furthest`` is the last step that the model can have if the store has all its rounds.
    """
    head = history.head
    member = history.member
    if apart is not None:
        return apart if is_offline or _is_unmerged(history, step, apart) else None
    samples_per_step = max(head.samples / max(head.reached - member.start, 1), 1.0)
    later_samples = (step - head.reached) * samples_per_step
    if is_offline:
        return Apart(step, head.samples + later_samples)
    has_lost_rounds = step > furthest and member.options.folder is not None
    if has_lost_rounds:
        return Apart(head.reached, head.samples, later_samples)
    return None


def _is_unmerged(history: History, step: int, apart: Apart) -> bool:
    head = history.head
    if step > head.reached:
        return True
    if apart.samples <= 0 or dict(head.last_returns).get(history.member.number, -1) >= step:
        return False
    if head.last or (head.calendar is not None and head.calendar.ended):
        history.client.warn(f"its {step - apart.step:,} offline steps are dropped: the run ended in the meantime")
        own = places.own_copy(series.address_of(str(history.member.options.folder), 1))
        if own and (folder := own_copy.folder_for_dropped(history.member, step)):
            shutil.copytree(own, folder)
        return False
    return True


async def _continue_in_run(history: History, live: Live, step: int, own: Mapping[str, Any] | None) -> bool:
    """Give the live tensors the anchors, or the values of a checkpoint at ``step`` if the run has not moved since.

    Returns:
        Whether the site continues exactly.

    Raises:
        ValueError: the checkpoint is ahead of the run.
    """
    if step > history.round.following:
        raise RefusalError(
            f"{history.client.store.url}: the checkpoint is of step {step}, but the run is at step {history.head.reached}; "
            "start without the checkpoint, or start a new run from it at a different address"
        )
    if own is None or own["head"] != history.head.digest:
        await live.weights.write(tensors_of(history.anchors))
        return False
    for anchor, saved in zip(history.anchors.values(), own["fragments"], strict=True):
        await live.load(anchor, saved)
    return True

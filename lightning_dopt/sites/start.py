"""The steps by which a site gets its first model: from the run, from its own copy, or from its time alone."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, NamedTuple

from lightning_dopt.errors import RefusalError
from lightning_dopt_command.store import log, stopping

from . import joining, own_copy
from .alone import Alone, Apart
from .closing import BEATING_SITES
from .history import History
from .joining import RunEntry
from .live import Live, tensors_of
from .member import Member
from .own_copy import Saved
from .patience import may_train_alone

_JOINING_BEAT = 2.0  # seconds between the heartbeats of a site that is loading the model


class Resumed(NamedTuple):
    """The checkpoint from which a site starts."""

    step: int
    own: Mapping[str, Any] | None
    """The site's state in it."""
    is_of_run: bool


async def copy_to_host(entry: RunEntry, description: dict[str, Any]) -> Saved | None:
    """Return this machine's copy of a run that it had joined, if it now hosts one that has no model yet.

    Raises:
        ValueError: the copy is of a model with another ``description``.
    """
    if entry.founder != entry.options.name or await entry.client.names("rounds"):
        return None
    saved = await own_copy.newest(entry)
    if saved is None or saved.record.step <= description["start"]:
        return None
    # The run keeps its codec of one bit, and with it the lengths of its messages.
    if saved.model.get("rotates", False) != description["rotates"]:
        description = description | {"pieces": saved.model["pieces"]}
    try:
        joining.check_model(saved.client, saved.model, description)
    except RefusalError as error:
        raise RefusalError(f"{error}; to host a new run, use a different --dir") from None
    entry.client.say(
        f"now hosting the run that it had joined, from its own copy of step {saved.record.step}; "
        "for a new run, use a different --dir"
    )
    return saved


async def load_run(
    history: History, created: bool, saved: Saved | None, load_rest: Callable[[], Awaitable[None]]
) -> None:
    """Load the run's anchors and the rest. Fitted rounds grow meanwhile, or a slow link could never catch up with them."""
    member = history.member
    heartbeats = history.heartbeats
    heartbeats.is_behind = member.layout.fitted and not created and member.number < BEATING_SITES
    beating = asyncio.ensure_future(
        heartbeats.beat(step=lambda: 0, interval=lambda: _JOINING_BEAT, wanted=lambda: heartbeats.is_behind)
    )
    try:
        await history.begin(created, saved)
        await load_rest()
    finally:
        beating.cancel()
    # Records never change, so `dopt stop --undo` shows only in the missing request.
    if history.head.stopped and not await stopping.is_requested(history.client):
        history.continues = history.head


async def load_run_or_copy(history: History, load: Callable[[], Awaitable[None]], saved: Saved | None) -> Saved | None:
    """Await ``load``. If the store is or falls silent, begin from this machine's own copy instead, and return that."""
    if saved is not None and _allows_start(history.member, saved):
        if not history.client.is_cut_off and await _ends_before_silence(history, load()):
            return None
        if await history.continue_from(saved, as_placeholder=True):
            if history.head.calendar is None and saved.record.calendar is not None:
                history.member.openings[history.head.step] = saved.record.calendar
            return saved
    await load()
    return None


def _allows_start(member: Member, saved: Saved) -> bool:
    calendar = saved.record.calendar
    # Only the store knows what has followed an end.
    if saved.head is None or saved.head.last or (calendar is not None and calendar.ended):
        return False
    return may_train_alone(member)


async def _ends_before_silence(history: History, work: Awaitable[None]) -> bool:
    task = asyncio.ensure_future(work)
    try:
        while not task.done():
            if history.client.is_cut_off and not history.changing:
                return False
            await asyncio.wait([task], timeout=1.0)
        task.result()
        return True
    finally:
        task.cancel()


async def resume_alone(
    history: History, live: Live, saved: Saved | None, resumed: Resumed, is_away: bool
) -> Alone | None:
    """Take up training alone, if the store ``is_away``, or if this machine has work that the run lacks.

    The live tensors get the model that the machine had: that of its own copy, or that of its checkpoint if it is newer.
    """
    if saved is not None and not saved.is_damaged and saved.record.step >= resumed.step:
        step = saved.record.step
        apart = _work_to_bring(history, step, saved.apart, history.head.reached, is_away)
        if apart is None:
            return None
        anchors = {fragment: anchor.copy() for fragment, anchor in history.anchors.items()}
        if not is_away and not await saved.load(anchors):
            del anchors
            return await resume_alone(history, live, None, resumed, is_away)
    else:
        step = resumed.step
        stored = (resumed.own or {}).get("apart")
        apart = _work_to_bring(history, step, Apart(**stored) if stored else None, history.round.following, is_away)
        if apart is None or not resumed.is_of_run:
            return None
        anchors = {fragment: anchor.copy() for fragment, anchor in history.anchors.items()}
        for fragment, anchor in anchors.items():  # the checkpoint has the weights, but no outer momentum
            anchor.values.copy_(await live.read(fragment))
    client = history.client
    if is_away:
        client.warn(f"{client.store.url} is unreachable; this machine trains on its own, from its copy of step {step}")
    else:
        client.say(f"continues from step {step}, up to which it had trained alone")
    await live.weights.write(tensors_of(history.anchors | anchors))
    return Alone(history.member.layout, anchors, apart, step)


def _work_to_bring(history: History, step: int, apart: Apart | None, furthest: int, is_away: bool) -> Apart | None:
    """Return where a model of a step has parted from the run's; ``None`` if the site continues from the run's.

    ``furthest`` is the last step that the model can have if the store has all its rounds.
    """
    head = history.head
    member = history.member
    if apart is not None:
        return apart if is_away or _is_unmerged(history, step, apart) else None
    samples_per_step = max(head.samples / max(head.reached - member.start, 1), 1.0)
    later_samples = (step - head.reached) * samples_per_step
    if is_away:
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
        return False
    return True


async def continue_in_run(history: History, live: Live, step: int, own: Mapping[str, Any] | None) -> None:
    """Give the live tensors the anchors, or the values of a checkpoint at ``step`` if the run has not moved since.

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
        return
    for anchor, saved in zip(history.anchors.values(), own["fragments"], strict=True):
        await live.load(anchor, saved)


async def withdraw_goodbyes(member: Member) -> None:
    """Delete the notes that this site has ended, from its earlier starts."""
    ended = set(filter(log.SITE.fullmatch, await member.client.names(log.ENDED)))
    own = {site for site in ended if log.number_of(site) == member.number}
    await member.client.delete([f"{log.ENDED}/{site}" for site in sorted(own)])
    member.ended_before = ended - own

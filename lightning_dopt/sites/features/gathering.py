"""Machines that begin a run, or continue one that has ended, wait for each other and agree on its calendar.

They do the same for the length of an epoch, where a script needs that before a record could tell it.
"""

from __future__ import annotations

import asyncio
import json
import math
from contextlib import suppress
from dataclasses import replace
from typing import Any

from lightning_dopt.sites.joining import RunEntry, polled
from lightning_dopt.sites.member import Member
from lightning_dopt_command.store import stopping
from lightning_dopt_command.store.calendar import AT_LIMIT, ROUNDING, Calendar, LoopReport
from lightning_dopt_command.store.log import CALENDARS, EPOCHS, MACHINES, READY, Record, at, to_json

EPOCH_SECONDS = 10.0
"""Longest wait for the other machines at the start of an epoch with new data."""


def continues(head: Record, own: LoopReport | None, started_at: float) -> bool:
    """Return whether all machines had ended with a record, and this one has been started to train further."""
    calendar = head.calendar
    if own is None or calendar is None or not (head.last or calendar.ended):
        return False
    if 0 < own.max_steps <= head.reached or 0 < own.max_epochs <= calendar.epochs + ROUNDING:
        return False
    if not calendar.ended:
        return True
    # Records round their time to 0.1 s.
    has_started_since = started_at >= head.time - 0.1
    return has_started_since and (calendar.ended != AT_LIMIT or own.limits != calendar.script.limits)


def epochs_at(record: Record, own: LoopReport | None) -> float:
    """Return the epochs that were over with a record of a run, or of a machine's own copy."""
    if record.calendar is not None:
        return record.calendar.forecast.epochs_at(record.step)
    # Without a calendar, an epoch has the steps of one machine.
    return 0.0 if own is None else record.step * max(own.rate, own.least_rate)


async def open_calendar(member: Member, own: LoopReport | None, head: Record, epochs: float) -> Calendar:
    """Return the calendar that follows a record, after which so many epochs are over."""
    client = member.client
    key = at(CALENDARS, head.step)
    content = await client.read_whole(key)
    if content is None:
        folder = at(READY, head.step)
        await _announce(member, folder, own)
        reports = await _gather(member, folder, await _machines(member), math.inf)
        content = to_json(Calendar.opening(head.reached, epochs, reports).plain())
        # If only a named closer may decide, its first record corrects this forecast.
        if member.decides:
            content = await member.decide(key, content)
    return Calendar.from_plain(json.loads(content))


async def announce_length(entry: RunEntry, own: LoopReport | None) -> None:
    """Tell the machines that start together how long this one's data are; some need that before they can join."""
    if entry.copy is None and await _machines(entry) > 1:
        await _announce(entry, at(EPOCHS, 0), own)


async def first_epoch(entry: RunEntry, own: LoopReport, waits: bool) -> Calendar | None:
    """Return the first epoch of the machines that start together; ``None`` without ``dopt host --machines``.

    It is decided once, so that a machine gets the same length in each of its starts.
    """
    if entry.copy is not None or (machines := await _machines(entry)) < 2:
        return None
    return await _agreed_epoch(entry, own, 0, 0, machines if waits else 1, math.inf)


async def later_epoch(entry: RunEntry, own: LoopReport, epoch: int, machines: int) -> Calendar:
    """Return the epoch that so many machines begin at the step of this report, each with new data."""
    if machines > 1 and not entry.client.is_cut_off:
        with suppress(asyncio.TimeoutError):
            agreeing = _agreed_epoch(entry, own, own.step, epoch, machines, EPOCH_SECONDS)
            return await asyncio.wait_for(agreeing, 2 * EPOCH_SECONDS)
    return Calendar.opening(own.step, epoch, {f"{entry.number}-{entry.token}": own})


async def _agreed_epoch(
    entry: RunEntry, own: LoopReport, step: int, epoch: int, machines: int, seconds: float
) -> Calendar:
    folder = at(EPOCHS, step)
    key = f"{folder}/calendar"
    content = await entry.client.read_whole(key)
    if content is None:
        await _announce(entry, folder, own)
        reports = await _gather(entry, folder, machines, seconds, decided=key)
        lengths = {site: replace(report, passes=0.0, least_epochs=0.0) for site, report in reports.items()}
        content = to_json(Calendar.opening(step, epoch, lengths).plain())
        if entry.options.closer is None:
            content = await entry.decide(key, content)
    return Calendar.from_plain(json.loads(content))


async def _machines(entry: RunEntry) -> int:
    """Return the number that ``dopt host --machines`` has."""
    return int(await entry.client.read_as_stored(MACHINES) or 1)


async def _announce(entry: RunEntry, folder: str, own: LoopReport | None) -> None:
    reports = {} if own is None else {f"{entry.number}-{entry.token}": own.plain()}
    await entry.client.decide(f"{folder}/{entry.number}", to_json(reports), alone=True)


async def _gather(
    entry: RunEntry, folder: str, machines: int, seconds: float, decided: str = ""
) -> dict[str, LoopReport]:
    """Wait until so many machines have announced themselves, or one has ``decided`` without them. Return their reports by site."""
    client = entry.client
    names: list[str] = []

    async def ready() -> bool | None:
        listed = await client.names(folder)
        names[:] = [name for name in listed if name.isdecimal()]
        is_decided = any(f"{folder}/{name}" == decided for name in listed)
        return len(names) >= machines or is_decided or await stopping.is_requested(client) or None

    if not await ready():
        if math.isinf(seconds) and not entry.has_waited:
            entry.has_waited = True
            client.say(f"waiting until {machines} machines are ready (--machines {machines})")
        await polled(client, ready, f"{machines} machines to be ready", seconds)
    reports: dict[str, dict[str, Any]] = {}
    for name in names:
        reports |= json.loads(await client.read_whole(f"{folder}/{name}") or b"{}")
    return {site: LoopReport(**report) for site, report in reports.items()}

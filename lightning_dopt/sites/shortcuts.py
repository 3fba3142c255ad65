"""The cheapest way to the run's present model: replay the rounds, load a snapshot, or ask for a fresh one."""

from __future__ import annotations

import json
import math
from contextlib import suppress
from typing import NamedTuple

from lightning_dopt_command.store.client import DamagedError, now
from lightning_dopt_command.store.log import Record, at, read_record, steps_after

from . import snapshots
from .heartbeats import BEHIND_SILENCE, Heartbeats
from .member import Member

GAIN = 1.05
"""A site asks for a fresh snapshot if any other way takes this many times its bytes."""
DOWNLOAD = 10.0
"""The download of a home link, as a multiple of its upload."""


class _Way(NamedTuple):
    nbytes: float
    snapshot: int | None


async def snapshot_to_load(member: Member, heartbeats: Heartbeats, head: Record | None) -> int | None:
    """Return the step of a snapshot that costs less than replaying from ``head``, if there is one or will be soon."""
    listed = await snapshots.complete(member.client, member.start)
    # The records before the newest snapshot may be very many.
    step = max([member.start if head is None else head.step, *(step for step, _ in listed)])
    newest = await read_record(member.client, max(await steps_after(member.client, step), default=step))
    if newest is None:
        return None
    way = _Way(math.inf if head is None else newest.total_bytes - head.total_bytes, None)
    if way.nbytes <= member.layout.compact_bytes:
        return None
    stored = await _from_snapshot(member, listed, newest)
    if stored.nbytes < way.nbytes:
        way = stored
    if _gains_by_asking(member, newest, way):
        return await _ask(member, heartbeats, newest) or way.snapshot
    return way.snapshot


async def _from_snapshot(member: Member, listed: list[tuple[int, str]], newest: Record) -> _Way:
    client = member.client
    for step, site in listed:
        with suppress(DamagedError):
            nbytes = member.layout.snapshot_bytes
            index = json.loads(await snapshots.needed(client, at("snapshots", step, site)))
            if "bytes" in index:
                nbytes = sum(index["bytes"])
            record = await read_record(client, step)
            if record is not None:
                return _Way(nbytes + newest.total_bytes - record.total_bytes, step)
    return _Way(math.inf, None)


def _upload_seconds(member: Member, newest: Record) -> float:
    """Return how long the fastest of the other sites takes to store a compact snapshot."""
    rates = [offer.upload for offer in newest.counted if offer.number != member.number and offer.upload]
    if not rates:
        return math.inf
    return member.layout.compact_bytes / max(rates)


def _gains_by_asking(member: Member, newest: Record, way: _Way) -> bool:
    if not member.compacts or newest.last or member.hosts:
        return False
    saved_bytes = way.nbytes - GAIN * member.layout.compact_bytes
    # A site at the host stores it without a link, while the download may have to cross that host's home uplink.
    if member.client.store.pushes and any(offer.name == member.founder and offer.upload for offer in newest.counted):
        return saved_bytes > 0
    return saved_bytes / (DOWNLOAD * member.home_rate) > _upload_seconds(member, newest)


async def _ask(member: Member, heartbeats: Heartbeats, newest: Record) -> int | None:
    """Ask for a snapshot, and return the step of the next one; ``None`` if no living site writes one in time."""
    client = member.client
    before = set(await snapshots.complete(client, member.start))
    period = newest.step_seconds * member.layout.round_after(newest).period
    silence = BEHIND_SILENCE + period / 4
    # Rounds grow for this site, up to a share of the time that the snapshot takes on a home link.
    longest = 2 * period + 3 * _upload_seconds(member, newest) + member.layout.compact_bytes / member.home_rate / 4
    began = now()
    heartbeats.asks = True
    try:
        while now() - began < silence + longest:
            await client.store.changed(2.0)
            if new := set(await snapshots.complete(client, member.start)) - before:
                return max(new)[0]
            if now() - began > silence and not heartbeats.training():
                break
    finally:
        heartbeats.asks = False
    return None

"""The most bytes that the rounds of a plan need at one time: messages, vectors around them, and scratch."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from lightning_dopt.compress._wire import TILE
from lightning_dopt.compress.memory import Memory
from lightning_dopt.engine.channel import Channel
from lightning_dopt.engine.lane_runner import LaneRunner
from lightning_dopt.engine.sites import SiteChannel
from lightning_dopt.engine.storage import PART
from lightning_dopt.engine.sync_runner import SyncRunner
from lightning_dopt.transport import is_plain

LONG_RUN = 1 << 62
"""A round in which no compressor changes any more."""


@dataclass(frozen=True)
class Need:
    """Bytes of a round.

    Attributes:
        held: From its send to its apply.
        brief: In addition, while one of its messages is packed or unpacked.
    """

    held: int = 0
    brief: int = 0


def in_flight(runners: Sequence[SyncRunner]) -> int:
    """Return the peak over a run. Rounds of different syncs count together only if they can be in flight together."""
    needs = [(runner, _of_runner(runner)) for runner in runners if runner.lanes]
    peaks = [0]
    for runner, need in needs:
        others = sum(theirs.held for other, theirs in needs if other is not runner and _overlaps(other, runner))
        peaks.append(need.held + need.brief + others)
    return max(peaks)


def _overlaps(other: SyncRunner, runner: SyncRunner) -> bool:
    """Whether the vectors of ``other`` exist when ``runner`` sends."""
    when, apply = other.sync.when, other.sync.apply
    if apply.at_next_send or all(lane.channel.buffers.keeps for lane in other.lanes):
        return True
    period = when.period
    if not apply.delay or period is None or period != runner.sync.when.period:
        return apply.delay > 0
    return (int(getattr(runner.sync.when, "offset", 0)) - int(getattr(when, "offset", 0))) % period <= apply.delay


def _of_runner(runner: SyncRunner) -> Need:
    needs = [_of_lane(lane) for lane in runner.lanes]
    return Need(sum(need.held for need in needs), max(need.brief for need in needs))


def _of_lane(lane: LaneRunner) -> Need:
    sync, vector = lane.sync, lane.lane.numel * lane.lane.message_dtype.itemsize
    own = sync.apply.needs_own or any(correction.needs_own for correction in lane.corrections)
    phases = [_of_channel(lane.channel.at(round_)) for round_ in (0, LONG_RUN)]
    exchange = max(phases, key=lambda need: need.held + need.brief)
    held = vector * ((not lane.lends) + lane.copies_live + own)
    if sync.apply.at_next_send:  # the round before has ended, and is applied after this one is sent
        held *= 2
    outer = 0
    if sync.outer is not None:  # optimizers have temporaries like one tensor; decompositions have several, in float64
        outer = max(field.numel for field in lane.lane.fields) * lane.lane.message_dtype.itemsize
        outer *= int(bool((sync.outer.as_sgd() or (0, 0, True))[2])) if sync.outer.sharded else 8
    return Need(held + exchange.held, max(exchange.brief, outer))


def _of_channel(channel: Channel) -> Need:
    """What an exchange needs besides its message."""
    vector = channel.lane.numel * channel.lane.message_dtype.itemsize
    if isinstance(channel, SiteChannel):
        between, share = _of_channel(channel.between), vector // channel.inside.size
        return Need(share + between.held, max(between.brief, vector))
    memory, encoder, combine = channel.memory, channel.encoder, channel.sync.combine
    bare = encoder.exact and memory is None
    moves = memory is not None and memory.moved is not None and type(memory).sent is Memory.sent
    if channel.world.size == 1 or (bare and channel.sums):
        return Need()
    if channel.sums:
        if not encoder.compressor.layerwise:
            return Need(2 * vector + channel.nbytes)
        vectors = (not moves) + (memory is None or not channel.overwrites) + channel.sync.apply.overlaps
        return Need(vectors * vector + channel.nbytes + (0 if _loads_in_place(memory) else vector))
    in_place = channel.overwrites or (bare and is_plain(combine) and combine.linear and channel.lane.numel > PART)
    vectors = (not in_place) + (memory is not None and memory.rereads and not moves and not channel.by_neighbor)
    loaded = 0 if _loads_in_place(memory) else vector
    narrow = encoder.compressor.every_element and 8 * encoder.nbytes < 1.5 * vector
    codes = vector // 4 if narrow else 0  # a byte each, before they are packed
    tiles = 0 if encoder.exact else min(vector, 4 * TILE) * (1 + narrow)
    rule = 0 if combine.linear or combine.by_coefficient else vector
    return Need(
        vectors * vector + _received(channel) + (0 if bare else channel.nbytes), max(loaded + codes + tiles, rule)
    )


def _loads_in_place(memory: Memory | None) -> bool:
    """Whether a memory compresses one of its own vectors; one with a shift compresses a difference."""
    return memory is None or not ("own" in memory.keys or "last" in memory.keys or memory.relative)


def _received(channel: Channel) -> int:
    """Bytes of the messages of other ranks, on the rank with most."""
    n, topology = channel.world.size, channel.sync.topology
    if channel.transport == "all_gather":
        return n * channel.nbytes
    if channel.transport == "two_phase":
        return channel.nbytes
    ranks = range(n) if n <= 64 else (0, 1, n - 1)
    return max(len(topology.neighbors(n, rank, 0)) for rank in ranks) * channel.nbytes

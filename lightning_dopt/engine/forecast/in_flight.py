"""The most bytes that the rounds of a plan need at one time: messages, vectors around them, and scratch."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from lightning_dopt.combine.base import Combine
from lightning_dopt.compress._wire import TILE
from lightning_dopt.compress.base import numel
from lightning_dopt.compress.memory import Memory
from lightning_dopt.engine.channel import Channel
from lightning_dopt.engine.lane_runner import LaneRunner
from lightning_dopt.engine.sites import SiteChannel
from lightning_dopt.engine.storage import PART
from lightning_dopt.engine.sync_runner import SyncRunner
from lightning_dopt.outer.newton_schulz import scratch
from lightning_dopt.sync.transport import is_plain

LONG_RUN = 1 << 62
"""A round in which no compressor changes any more."""


@dataclass(frozen=True)
class Need:
    """Bytes of a round.

    Attributes:
        held: From its send to its apply.
        brief: In addition, while one of its messages is packed or unpacked.
        freed: The part of ``held`` that no buffer keeps for the next round.
    """

    held: int = 0
    brief: int = 0
    freed: int = 0


def in_flight(runners: Sequence[SyncRunner], in_turns: bool = False) -> int:
    """Return the peak over a run. Rounds of different syncs count together only if they can be in flight together.

    Args:
        runners: Those of all syncs.
        in_turns: Whether each fragment is applied before the next is sent.
    """
    needs = [(runner, _of_runner(runner)) for runner in runners if runner.lanes]
    peaks = [0]
    for k, (runner, need) in enumerate(needs):
        others = sum(_meanwhile(other, theirs, runner, in_turns) for other, theirs in needs if other is not runner)
        peaks.append(need.held + need.brief + others + (_last_answer(needs[k - 1][0], runner) if k else 0))
    return max(peaks)


def _meanwhile(other: SyncRunner, need: Need, runner: SyncRunner, in_turns: bool) -> int:
    """Bytes that ``other`` holds when ``runner`` sends."""
    fragments = in_turns and other.sync.what.slot == runner.sync.what.slot
    if _overlaps(other, runner) and not fragments:
        return need.held
    return need.held - need.freed if all(lane.channel.buffers.keeps for lane in other.lanes) else 0


def _last_answer(before: SyncRunner, runner: SyncRunner) -> int:
    """Bytes of what the sync before has received in the same step: the world holds them until it waits again."""
    lane = before.lanes[-1]
    if before.sync.when != runner.sync.when or lane.channel.buffers.keeps or _overlaps(before, runner):
        return 0
    if lane.channel.sums:
        return 0 if lane.lends else lane.channel.nbytes
    return _received(lane.channel)


def _overlaps(other: SyncRunner, runner: SyncRunner) -> bool:
    """Whether a round of ``other`` is in flight when ``runner`` sends."""
    when, apply = other.sync.when, other.sync.apply
    if apply.at_next_send:
        return True
    period = when.period
    if not apply.delay or period is None or period != runner.sync.when.period:
        return apply.delay > 0
    return (int(getattr(runner.sync.when, "offset", 0)) - int(getattr(when, "offset", 0))) % period <= apply.delay


def _of_runner(runner: SyncRunner) -> Need:
    needs = [_of_lane(lane) for lane in runner.lanes]
    brief = max(need.brief for need in needs)
    if runner.sync.what.slot == "gradients" and len(runner.lanes) > 1:  # backward computes the next gradient meanwhile
        brief = max(brief, *(_largest(lane) for lane in runner.lanes))
    return Need(sum(need.held for need in needs), brief, sum(need.freed for need in needs))


def _largest(lane: LaneRunner) -> int:
    """Bytes of the largest tensor."""
    return max((field.numel for field in lane.lane.fields), default=0) * lane.lane.message_dtype.itemsize


def _of_lane(lane: LaneRunner) -> Need:
    sync, vector = lane.sync, lane.lane.numel * lane.lane.message_dtype.itemsize
    own = sync.apply.needs_own or any(correction.needs_own for correction in lane.corrections)
    phases = [_of_channel(lane.channel.at(round_)) for round_ in (0, LONG_RUN)]
    exchange = max(phases, key=lambda need: need.held + need.brief)
    held = vector * ((not lane.lends) + own) + lane.lane.live.nbytes * lane.copies_live
    if sync.apply.at_next_send:  # the round before has ended, and is applied after this one is sent
        held *= 2
    outer = 0
    if sync.outer is not None:  # optimizers have temporaries like one tensor; decompositions have several, in float64
        outer = _largest(lane)
        sgd = sync.outer.as_sgd()
        copies = sgd is None or (sgd[2] and sync.signal == "delta" and not lane.owns_results)
        outer *= int(copies) if sync.outer.sharded else 8
    pulled = min(vector, PART * lane.lane.message_dtype.itemsize) if lane.pull != 1.0 else 0
    shapes = [field.shape for field in lane.lane.fields] if sync.isotropic else []
    levelled = scratch(shapes) * lane.lane.message_dtype.itemsize
    corrected = 0
    if lane.corrections:  # they work tensor by tensor; a merge may not overwrite what they read
        vectors = max(sync.apply.merge.needs_sent, *(correction.temporaries for correction in lane.corrections))
        corrected = max(vectors * vector, _largest(lane))
    return Need(held + exchange.held, max(exchange.brief, outer, pulled, corrected, levelled), exchange.freed)


def _of_channel(channel: Channel) -> Need:
    """What the exchanges of a round and its combine rule need besides the message."""
    combine, vector = channel.sync.combine, channel.lane.numel * channel.lane.message_dtype.itemsize
    need = _of_exchange(channel) if combine.mixes else Need(brief=min(vector, 4 * TILE))
    if type(combine).vectors is Combine.vectors:  # saves finding the neighbors
        return need
    return replace(need, held=need.held + combine.vectors(_degree(channel)) * vector)


def _of_exchange(channel: Channel) -> Need:
    """What an exchange needs besides its message."""
    vector = channel.lane.numel * channel.lane.message_dtype.itemsize
    if isinstance(channel, SiteChannel):
        between, share = _of_exchange(channel.between), vector // channel.inside.size
        return Need(share + between.held, max(between.brief, vector))
    memory, encoder, combine = channel.memory, channel.encoder, channel.sync.combine
    bare = encoder.exact and memory is None
    moves = memory is not None and memory.moved is not None and type(memory).sent is Memory.sent
    if channel.world.size == 1 or (bare and channel.sums):
        return Need()
    if channel.sums:
        if not encoder.compressor.layerwise:
            held = 2 * vector + (0 if encoder.exact else channel.nbytes)  # the own contribution, and the mean
            return Need(held, vector if encoder.exact else vector // 4 + min(vector, 4 * TILE), held)
        vectors = (not moves) + (memory is None or not channel.overwrites) + channel.sync.apply.overlaps
        return Need(vectors * vector + channel.nbytes + (0 if _loads_in_place(memory) else vector))
    in_place = channel.overwrites or (bare and is_plain(combine) and combine.linear and channel.lane.numel > PART)
    vectors = (not in_place) + (memory is not None and memory.rereads and not moves and not channel.by_neighbor)
    loaded = 0 if _loads_in_place(memory) else vector
    if memory is not None and memory.relative:  # a decoded message, and the same completed
        return Need(vectors * vector + _received(channel) + channel.nbytes, 2 * vector)
    bits = 8 * encoder.nbytes / max(1, channel.lane.numel)
    narrow = encoder.compressor.every_element and 1.5 < bits < 6
    codes = vector // 4 if narrow else 0  # a byte each, before they are packed; signs are packed at once
    tiles = 0 if encoder.exact else min(vector, 4 * TILE) * (1 + (narrow or encoder.compressor.private))
    rule = 0 if combine.linear else vector
    if combine.by_coefficient:  # of one piece at a time: the result, a message, and two vectors of the rule
        rule = 4 * channel.lane.message_dtype.itemsize * max(numel(piece.shape) for piece in encoder.packing.pieces)
    return Need(
        vectors * vector + _received(channel) + (0 if bare else channel.nbytes), max(loaded + codes + tiles, rule)
    )


def _loads_in_place(memory: Memory | None) -> bool:
    """Whether a memory compresses one of its own vectors; one with a shift compresses a difference."""
    if memory is None:
        return True
    selects = type(memory).load_packed is not Memory.load_packed
    return not ("own" in memory.keys or "last" in memory.keys or memory.relative or selects)


def _received(channel: Channel) -> int:
    """Bytes of the messages of other ranks, on the rank with most."""
    if channel.transport == "all_gather":
        return channel.world.size * channel.nbytes
    if channel.transport == "two_phase":
        return channel.nbytes
    return _degree(channel) * channel.nbytes


def _degree(channel: Channel) -> int:
    """The most neighbors that a rank has."""
    n = channel.world.size
    ranks = range(n) if n <= 64 else (0, 1, n - 1)
    return max(len(channel.sync.topology.neighbors(n, rank, 0)) for rank in ranks)

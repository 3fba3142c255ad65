"""The most bytes that the rounds of a plan need at one time: messages, vectors around them, and scratch."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from lightning_dopt.combine.base import Combine
from lightning_dopt.compress._wire import DEVICE_TILE, TILE
from lightning_dopt.compress.base import numel
from lightning_dopt.compress.memory import Memory
from lightning_dopt.engine.channel import Channel
from lightning_dopt.engine.lane_runner import LaneRunner
from lightning_dopt.engine.replica_step import ReplicaStep
from lightning_dopt.engine.rounded import RoundedChannel
from lightning_dopt.engine.storage import PART
from lightning_dopt.engine.sync_runner import SyncRunner
from lightning_dopt.engine.two_levels import TwoLevelChannel
from lightning_dopt.flat.slots import Lane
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


def in_flight(runners: Sequence[SyncRunner], one_at_a_time: bool = False, between: int = 0) -> int:
    """Return the peak over a run. Rounds of different syncs count together only if they can be in flight together.

    Args:
        runners: Those of all syncs.
        one_at_a_time: Whether each fragment is applied before the next is sent.
        between: Bytes of scratch that are needed while no message is packed or unpacked.
    """
    needs = [(runner, _of_runner(runner)) for runner in runners if runner.lanes]
    peaks = [between]
    for k, (runner, need) in enumerate(needs):
        others = sum(_meanwhile(other, theirs, runner, one_at_a_time) for other, theirs in needs if other is not runner)
        peak = need.held + max(need.brief, between) + others
        if k > 0:
            previous, _ = needs[k - 1]
            peak += _last_answer(previous, runner)
        peaks.append(peak)
    return max(peaks)


def of_replica_step(step: ReplicaStep | None) -> int:
    """Return the bytes of scratch of a replica's own outer step: a copy of one part, and what orthogonalizes it."""
    parts = [] if step is None else [part for of_lane in step.parts for part in of_lane]
    return max((_vector(p) + scratch([f.shape for f in p.fields]) * p.live.itemsize for p in parts), default=0)


def _meanwhile(other: SyncRunner, need: Need, runner: SyncRunner, one_at_a_time: bool) -> int:
    """Bytes that ``other`` holds when ``runner`` sends."""
    fragments = one_at_a_time and other.sync.what.slot == runner.sync.what.slot
    if _overlaps(other, runner) and not fragments:
        return need.held
    if all(lane.channel.buffers.keeps for lane in other.lanes):
        return need.held - need.freed
    return 0


def _last_answer(before: SyncRunner, runner: SyncRunner) -> int:
    """Bytes of what the sync before has received in the same step: the world holds them until it waits again."""
    lane = before.lanes[-1]
    if before.sync.when != runner.sync.when or lane.channel.buffers.keeps or _overlaps(before, runner):
        return 0
    if lane.channel.sums:
        if lane.uses_live_buffer:
            return 0
        return lane.channel.nbytes
    return _received(lane.channel)


def _overlaps(other: SyncRunner, runner: SyncRunner) -> bool:
    """Whether a round of ``other`` is in flight when ``runner`` sends."""
    when = other.sync.when
    apply = other.sync.apply
    if apply.at_next_send:
        return True
    period = when.period
    if not apply.delay or period is None or period != runner.sync.when.period:
        return apply.delay > 0
    steps_after_other = int(getattr(runner.sync.when, "offset", 0)) - int(getattr(when, "offset", 0))
    return steps_after_other % period <= apply.delay


def _of_runner(runner: SyncRunner) -> Need:
    needs = [_of_lane(lane) for lane in runner.lanes]
    brief = max(need.brief for need in needs)
    # Backward computes the next gradient meanwhile.
    if runner.sync.what.slot == "gradients" and len(runner.lanes) > 1:
        brief = max(brief, *(_largest(lane) for lane in runner.lanes))
    return Need(sum(need.held for need in needs), brief, sum(need.freed for need in needs))


def _largest(lane: LaneRunner) -> int:
    """Bytes of the largest tensor."""
    return max((field.numel for field in lane.lane.fields), default=0) * lane.lane.message_dtype.itemsize


def _vector(lane: Lane) -> int:
    """Bytes of an uncompressed message."""
    return lane.numel * lane.message_dtype.itemsize


def _of_lane(lane: LaneRunner) -> Need:
    sync = lane.sync
    vector = _vector(lane.lane)
    itemsize = lane.lane.message_dtype.itemsize
    phases = [_of_channel(lane.channel.at(round_)) for round_ in (0, LONG_RUN)]
    exchange = max(phases, key=lambda need: need.held + need.brief)

    held = 0
    if not lane.uses_live_buffer:
        held += vector
    if sync.apply.needs_own or any(correction.needs_own for correction in lane.corrections):
        held += vector
    if lane.copies_live:
        held += lane.lane.live.nbytes
    if sync.apply.at_next_send:
        # The previous round is applied only after this one is sent.
        held *= 2

    # These temporaries exist one after the other, so only the largest counts.
    brief = [exchange.brief, _of_outer_step(lane), _of_corrections(lane)]
    if lane.pull != 1.0:
        brief.append(min(vector, PART * itemsize))
    if sync.isotropic:
        brief.append(scratch([field.shape for field in lane.lane.fields]) * itemsize)
    return Need(held + exchange.held, max(brief), exchange.freed)


def _of_outer_step(lane: LaneRunner) -> int:
    """Bytes of the temporaries of the outer optimizer, which steps one tensor at a time."""
    outer = lane.sync.outer
    if outer is None:
        return 0
    if not outer.sharded:
        # A decomposition has several temporaries, in float64.
        return 8 * _largest(lane)
    sgd = outer.as_sgd()
    if sgd is None:
        return _largest(lane)
    _, _, nesterov = sgd
    if nesterov and lane.sync.signal == "delta" and not lane.owns_results:
        return _largest(lane)
    return 0


def _of_corrections(lane: LaneRunner) -> int:
    """Bytes of the temporaries of corrections: one tensor, unless they need whole vectors."""
    if not lane.corrections:
        return 0
    vectors = max(correction.temporaries for correction in lane.corrections)
    if lane.sync.apply.merge.needs_sent:
        # The merge gets a copy of what the corrections read after it.
        vectors = max(vectors, 1)
    return max(vectors * _vector(lane.lane), _largest(lane))


def _of_channel(channel: Channel) -> Need:
    """What the exchanges of a round and its combine rule need besides the message."""
    combine = channel.sync.combine
    vector = _vector(channel.lane)
    need = Need(brief=min(vector, 4 * TILE))
    if combine.mixes:
        need = _of_exchange(channel)
    # The default rule keeps no vectors, so the neighbors need not be counted.
    if type(combine).vectors is Combine.vectors:
        return need
    return replace(need, held=need.held + combine.vectors(_degree(channel)) * vector)


def _of_exchange(channel: Channel) -> Need:
    """Return what an exchange needs besides its message. This follows the allocations of ``MessageExchange``."""
    if isinstance(channel, TwoLevelChannel):
        vector = _vector(channel.lane)
        between = _of_exchange(channel.between)
        share = vector // channel.inside.size
        if channel.sync.what.slot == "gradients" and channel.lane.numel % channel.inside.size == 0:
            share = 0
        return Need(share + between.held, max(between.brief, vector))
    if channel.world.size == 1:
        return Need()
    if channel.sums:
        return _of_all_reduce(channel)
    return _of_payloads(channel)


def _of_all_reduce(channel: Channel) -> Need:
    vector = _vector(channel.lane)
    memory = channel.memory
    encoder = channel.encoder
    if encoder.exact and memory is None:
        return Need()
    if not encoder.compressor.layerwise:
        # The two vectors are the own contribution and the mean.
        held = 2 * vector
        if encoder.exact:
            return Need(held, brief=vector, freed=held)
        held += channel.nbytes
        return Need(held, brief=vector // 4 + min(vector, 4 * TILE), freed=held)

    needs_own = not _updates_directly(memory)
    needs_result = memory is None or not channel.overwrites
    needs_value = not _loads_in_place(memory)
    needs_copy_of_value = channel.sync.apply.overlaps
    vectors = sum([needs_own, needs_result, needs_value, needs_copy_of_value])
    return Need(vectors * vector + channel.nbytes)


def _of_payloads(channel: Channel) -> Need:
    """Return the need of an exchange in which a rank receives the payloads of others."""
    vector = _vector(channel.lane)
    memory = channel.memory
    combine = channel.sync.combine
    if isinstance(channel, RoundedChannel):
        # The payloads of the tiles are joined, and later summed tile by tile.
        brief = max(channel.nbytes, min(vector, 4 * DEVICE_TILE) + min(vector, 4 * TILE))
        return Need(channel.nbytes + _received(channel), brief, freed=channel.nbytes)
    is_encoded = not channel.encoder.exact or memory is not None
    sums_in_place = not is_encoded and is_plain(combine) and combine.linear and channel.lane.numel > PART
    needs_result = not (channel.overwrites or sums_in_place)
    needs_own = memory is not None and memory.rereads and not _updates_directly(memory) and not channel.by_neighbor
    held = sum([needs_result, needs_own]) * vector + _received(channel)
    if is_encoded:
        held += channel.nbytes
    if memory is not None and memory.relative:
        # The two vectors are a decoded message before and after the memory completes it.
        return Need(held, brief=2 * vector)
    return Need(held, brief=max(_of_encoding(channel), _of_combining(channel)))


def _of_encoding(channel: Channel) -> int:
    """Bytes of the temporaries while a message is encoded."""
    vector = _vector(channel.lane)
    encoder = channel.encoder
    nbytes = 0
    if not _loads_in_place(channel.memory):
        nbytes += vector
    bits = 8 * encoder.nbytes / max(1, channel.lane.numel)
    has_narrow_codes = encoder.compressor.every_element and 1.5 < bits < 6
    if has_narrow_codes:
        # Each code takes a byte until it is packed. Signs are packed at once.
        nbytes += vector // 4
    if not encoder.exact:
        tiles = 2 if has_narrow_codes or encoder.compressor.private else 1
        nbytes += tiles * min(vector, 4 * TILE)
    return nbytes


def _of_combining(channel: Channel) -> int:
    """Bytes of the temporaries of the rule that combines the messages."""
    combine = channel.sync.combine
    if combine.by_coefficient:
        # For one piece at a time, there are the result, a message, and two vectors of the rule.
        largest_piece = max(numel(piece.shape) for piece in channel.encoder.packing.pieces)
        return 4 * largest_piece * channel.lane.message_dtype.itemsize
    if combine.linear:
        return 0
    return _vector(channel.lane)


def _updates_directly(memory: Memory | None) -> bool:
    """Whether the own message is decoded straight into a tensor of the memory."""
    return memory is not None and memory.moved is not None and type(memory).sent is Memory.sent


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
    ranks: Sequence[int] = range(n)
    if n > 64:
        # In a large world, a few ranks stand for all.
        ranks = (0, 1, n - 1)
    return max(len(channel.sync.topology.neighbors(n, rank, 0)) for rank in ranks)

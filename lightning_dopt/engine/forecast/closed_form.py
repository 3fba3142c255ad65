"""Closed formulas for the bytes and time of a plan, as a check of forecasts."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import zip_longest
from typing import NamedTuple

import torch
from torch import Tensor

from lightning_dopt.combine import Combine
from lightning_dopt.comm.ledger import all_gather_bytes, all_reduce_bytes
from lightning_dopt.comm.link import Link, one_per_rank, slowest
from lightning_dopt.compress import rounded_sum
from lightning_dopt.compress.base import Codec, Shape
from lightning_dopt.compress.memory import ErrorFeedback, as_compressor
from lightning_dopt.compress.packing import Packing
from lightning_dopt.engine.codec_ladder import CODECS, CodecLadder
from lightning_dopt.engine.forecast.cost import Shapes
from lightning_dopt.flat.slots import FlatTensors, Lane, buckets
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.sync.apply import Delay
from lightning_dopt.sync.ladder import (
    BITS,
    FRAGMENTS,
    RUNGS,
    IntervalTimes,
    Rung,
    best_for_updates,
    codec_of,
    excess,
)
from lightning_dopt.sync.schedules import Every
from lightning_dopt.sync.transport import TwoPhase, choose, sums
from lightning_dopt.sync.what import Fragment
from lightning_dopt.topology import Hierarchical, Topology

_ROUNDS = 64
"""Rounds in which a changing graph must keep its degree."""


@dataclass(frozen=True)
class ClosedForm:
    """The cost of one optimizer step, in the long run."""

    bytes_per_step: float
    """Payload bytes that a rank sends."""
    seconds_per_step: float
    """Time of the slowest rank: its computation, and the part of its transfers that is not hidden behind it."""


class _MessageCost(NamedTuple):
    """The cost of one message, or of several equal ones."""

    nbytes: Tensor | int
    """Bytes sent, for each rank or as one number for all."""
    seconds: list[float]
    """Duration of each phase of the transfer."""


def closed_form(
    plan: Plan, n: int, shapes: Shapes, link: Link | Sequence[Link], step_seconds: float | Sequence[float] = 0.0
) -> ClosedForm | None:
    """``sum over syncs of rate * bytes`` and ``t + sum of rate * max(0, transfer - delay * t)``; the end of training is left out.

    A message of ``B`` bytes over the complete graph costs ``2 (n - 1) / n B`` where it is summed or averaged in two phases and
    ``(n - 1) B`` where it is gathered, else ``B`` for every neighbor. A transfer may take ``delay`` steps of ``t`` seconds, the
    slowest rank's, before a rank waits (a whole period for ``OneRound``); each of two phases may take half of them. A step takes no
    less than its share of all transfers, since the link carries one after the other. Syncs with transfers that overlap each other,
    or that communicate with neighbors of unequal speed, cost no less than this.

    Args:
        plan: The plan; buffers are not counted.
        n: World size.
        shapes: Shape of each trainable parameter by name.
        link: Speed of the links, one for all or one per rank; a transfer among all takes as long as the slowest needs.
        step_seconds: Seconds of one inner step, one number or one per rank.

    Returns:
        ``None`` where there is no simple formula: schedules without a fixed rate, unequal bytes of the ranks, codecs that are
        summed over several rounds, combines that send more than a message, neighbors with unequal links, sites.
    """
    links = [link] if isinstance(link, Link) else one_per_rank("closed_form", link, n)
    assert links is not None
    common = slowest(links)
    if not all(sync.topology.is_mean(n) for sync in plan) and any(each != links[0] for each in links):
        return None
    if not isinstance(step_seconds, (int, float)):
        step_seconds = max(step_seconds)
    step = float(step_seconds)
    if plan.fit_link and n > 1:
        rung = settled(plan, n, shapes, common, step)
        if rung is None:
            return None
        return closed_form(on_rung(plan, rung), n, shapes, link, step_seconds)
    if plan.fits_codec and plan.within == 1:
        codec = CODECS[CodecLadder(shapes.values(), len(_buckets(plan.syncs[0], shapes))).expected(common, n, step)]
        plan = Plan([Sync(what=plan.syncs[0].what, codec=ErrorFeedback(codec))])
    nbytes = torch.zeros(1, dtype=torch.float64)
    waiting = 0.0
    busy = 0.0
    for sync in plan:
        rate = sync.when.rate
        if rate is None:
            return None
        messages = _messages(sync, n, shapes, common)
        if messages is None:
            return None
        for message in messages:
            nbytes = nbytes + rate * message.nbytes
        by_phase = zip_longest(*(message.seconds for message in messages), fillvalue=0.0)
        phases = [sum(seconds) for seconds in by_phase]
        delay = sync.apply.delay
        if rate and sync.apply.at_next_send:
            delay = round(1 / rate)
        # Ranks wait for the phases at these steps after the send.
        ends = [-(-delay * (k + 1) // len(phases)) for k in range(len(phases))]
        for span, start, end in zip(phases, [0, *ends], ends, strict=False):
            waiting += rate * max(0.0, span - (end - start) * step)
        busy += rate * sum(phases)
    return ClosedForm(nbytes.max().item(), max(step + waiting, busy))


def settled(plan: Plan, n: int, shapes: Shapes, link: Link, step_seconds: float, encoding: float = 0.0) -> Rung | None:
    """Return the best rung that fits a plan with ``fit_link`` behind a steady link; ``None`` where there is no simple formula.

    Args:
        plan: The plan.
        n: World size.
        shapes: Shape of each trainable parameter by name.
        link: Speed of the slowest link.
        step_seconds: Seconds of one inner step; with 0 nothing is measured, and the first rung stays.
        encoding: Seconds to form, pack and apply the message of one fragment.
    """
    if not step_seconds:
        return RUNGS[0]
    slowest_phases: dict[int, list[float]] = {}
    for bits in BITS:
        durations = []
        for sync in on_rung(plan, Rung(2, bits)):
            messages = _messages(sync, n, shapes, link)
            if messages is None:
                return None
            durations += [message.seconds for message in messages]
        slowest_phases[bits] = max(durations, key=sum, default=[0.0])
    rungs = [rung for rung in RUNGS if rung.bits > 1 or not plan.pools]
    if plan.pools:
        phases = slowest_phases[BITS[0]]
        times = IntervalTimes(sum(phases) / BITS[0], step_seconds, encoding)
        rungs = rungs[: rungs.index(best_for_updates(times, len(phases), rungs)) + 1]
    for rung in rungs:
        phases = slowest_phases[rung.bits]
        times = IntervalTimes(sum(phases) / rung.bits, step_seconds, encoding)
        if excess(rung, times, hops=len(phases)) <= 0.0:
            return rung
    return rungs[-1]


def on_rung(plan: Plan, rung: Rung) -> Plan:
    """Return a plan with ``fit_link`` as it runs on a rung, with fragments of about the same sizes."""
    last = plan.syncs[-1]
    period = FRAGMENTS * rung.interval
    common = last.arguments() | {"codec": codec_of(rung.bits), "apply": Delay(rung.overlap, last.apply.merge)}
    syncs = [sync for sync in plan if sync.what.slot == "gradients"]
    for k in range(FRAGMENTS):
        own = {"when": Every(period, k * rung.interval), "what": Fragment(k, FRAGMENTS, "balanced", optional=True)}
        syncs.append(Sync(**common | own))
    return Plan(syncs)


def _messages(sync: Sync, n: int, shapes: Shapes, link: Link) -> list[_MessageCost] | None:
    """The messages of one round: the bytes that each rank sends, and the seconds of each phase of the transfer."""
    if n == 1 or sync.what.slot == "buffers":
        return []
    if sync.topology.site_size is not None and sync.topology.site_size < n:
        return None
    if isinstance(sync.topology, Hierarchical) and 1 < sync.topology.local < n:
        return None
    if sync.combine.extra_bytes or sync.combine.exchanges(sync.topology, n) != 1:
        return None
    found = []
    # Buckets with equal shapes have equal costs, which are computed once.
    layouts = Counter(tuple(tuple(field.shape) for field in part.fields) for part in _buckets(sync, shapes))
    for layout, count in layouts.items():
        message = _message(sync, n, layout, link)
        if message is None:
            return None
        found.append(_MessageCost(count * message.nbytes, [count * seconds for seconds in message.seconds]))
    return found


def _buckets(sync: Sync, shapes: Shapes) -> list[Lane]:
    names = sync.what.select({k: math.prod(s) for k, s in shapes.items()})
    flat = FlatTensors({name: torch.empty(tuple(shapes[name]), device="meta") for name in names})
    return [part for lane in flat.select(names) for part in buckets(lane, sync.what.bucket_mb * 1e6)]


def _message(sync: Sync, n: int, shapes: tuple[Shape, ...], link: Link) -> _MessageCost | None:
    """One message of tensors with these shapes; ``None`` where there is no simple formula."""
    codec, _ = as_compressor(sync.codec)
    nbytes = Packing(codec.parts(shapes), shapes).nbytes
    if not sync.topology.is_mean(n):
        degree = _degree(sync.topology, n)
        if degree is None:
            return None
        return _MessageCost(nbytes * degree, [link.exchange(nbytes * degree)])
    if codec.rounds_sums:
        hops = codec.sums_per_message * rounded_sum.hops(n)
        sent = all_reduce_bytes(nbytes, n)
        return _MessageCost(sent, hops * [link.exchange(sent // hops)])
    way: str = sync.transport
    if way == "auto" and sums(sync.codec, sync.combine):
        way = "all_reduce"
    if way == "auto":
        dense = 4 * sum(map(math.prod, shapes))
        phases = int(_loads(sync.codec, sync.combine, shapes, n).sum(1).max())
        each = {"all_gather": all_gather_bytes(nbytes, n), "two_phase": phases}
        way, _ = choose("auto", sync.codec, sync.combine, n, dense, each, link)
    if way == "all_reduce":
        # Lossy messages are summed in several parts.
        if not codec.exact:
            return None
        return _MessageCost(all_reduce_bytes(nbytes, n), [link.all_reduce(nbytes, n)])
    if way == "all_gather":
        return _MessageCost(all_gather_bytes(nbytes, n), [link.all_gather(nbytes, n)])
    loads = _loads(sync.codec, sync.combine, shapes, n)
    seconds = link.exchange(int(loads.max()))
    return _MessageCost(loads.sum(1), [seconds, seconds])


@lru_cache(maxsize=16)  # plans that differ in their schedules have the same messages
def _loads(codec: Codec, combine: Combine, shapes: tuple[Shape, ...], n: int) -> Tensor:
    """The bytes that each rank sends in each of two phases, of shape (n, 2)."""
    like = torch.empty(sum(map(math.prod, shapes)), device="meta")
    compressor, _ = as_compressor(codec)
    phases = TwoPhase(codec, compressor.parts(shapes), shapes, like, n, 0, results=combine.results)
    return torch.tensor(phases.loads, dtype=torch.float64)


def _degree(topology: Topology, n: int) -> int | None:
    """The number of receivers, if it is the same for all ranks in the first round, and for rank 0 in the following ones."""
    degree = len(topology.receivers(n, 0, 0))
    if any(len(topology.receivers(n, rank, 0)) != degree for rank in range(n)):
        return None
    rounds = range(min(topology.period(n) or 4, _ROUNDS))
    if all(len(topology.receivers(n, 0, round_)) == degree for round_ in rounds):
        return degree
    return None

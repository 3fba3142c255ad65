"""Closed formulas for the bytes and time of a plan, as a check of forecasts."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import zip_longest

import torch
from torch import Tensor

from lightning_dopt.combine import Combine
from lightning_dopt.comm.ledger import all_gather_bytes, all_reduce_bytes
from lightning_dopt.comm.link import Link, one_per_rank, slowest
from lightning_dopt.compress.base import Codec, Shape
from lightning_dopt.compress.memory import as_compressor
from lightning_dopt.compress.packing import Packing
from lightning_dopt.engine.forecast.cost import Shapes
from lightning_dopt.flat.slots import FlatTensors, buckets
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.sync.apply import Delay
from lightning_dopt.sync.ladder import BITS, FRAGMENTS, RUNGS, Rung, Sample, codec_of, excess
from lightning_dopt.sync.schedules import Every
from lightning_dopt.sync.transport import TwoPhase, choose, sums
from lightning_dopt.sync.what import Fragment
from lightning_dopt.topology.base import Topology

_ROUNDS = 64
"""Rounds in which a changing graph must keep its degree."""


@dataclass(frozen=True)
class ClosedForm:
    """The cost of one optimizer step, in the long run."""

    bytes_per_step: float
    """Payload bytes that a rank sends."""
    seconds_per_step: float
    """Time of the slowest rank: its computation, and the part of its transfers that is not hidden behind it."""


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
    links = [link] if isinstance(link, Link) else one_per_rank("closed_form", link, n) or []
    common = slowest(links)
    if not all(sync.topology.is_mean(n) for sync in plan) and any(each != links[0] for each in links):
        return None
    step = float(step_seconds) if isinstance(step_seconds, (int, float)) else max(step_seconds)
    if plan.fit_link and n > 1:
        rung = settled(plan, n, shapes, common, step)
        return None if rung is None else closed_form(on_rung(plan, rung), n, shapes, link, step_seconds)
    nbytes, waiting, busy = torch.zeros(1, dtype=torch.float64), 0.0, 0.0
    for sync in plan:
        rate = sync.when.rate
        messages = None if rate is None else _messages(sync, n, shapes, common)
        if rate is None or messages is None:
            return None
        for sent, _ in messages:
            nbytes = nbytes + rate * sent
        phases = [sum(each) for each in zip_longest(*(spans for _, spans in messages), fillvalue=0.0)]
        delay = round(1 / rate) if rate and sync.apply.at_next_send else sync.apply.delay
        ends = [-(-delay * (k + 1) // len(phases)) for k in range(len(phases))]  # the steps at which ranks wait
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
    phases: dict[int, list[float]] = {}
    for bits in BITS:
        each = [_messages(sync, n, shapes, link) for sync in on_rung(plan, Rung(2, bits))]
        if None in each:
            return None
        phases[bits] = max((spans for messages in each for _, spans in messages or ()), key=sum, default=[0.0])
    samples = {bits: Sample(sum(spans) / bits, step_seconds, encoding) for bits, spans in phases.items()}
    return next((rung for rung in RUNGS if excess(rung, samples[rung.bits], len(phases[rung.bits])) <= 0.0), RUNGS[-1])


def on_rung(plan: Plan, rung: Rung) -> Plan:
    """Return a plan with ``fit_link`` as it runs on a rung, with fragments of about the same sizes."""
    last, period = plan.syncs[-1], FRAGMENTS * rung.turn
    common = last.arguments() | {"codec": codec_of(rung.bits), "apply": Delay(rung.overlap, last.apply.merge)}
    turns = [
        Sync(
            **common | {"when": Every(period, p * rung.turn), "what": Fragment(p, FRAGMENTS, "balanced", optional=True)}
        )
        for p in range(FRAGMENTS)
    ]
    return Plan([*(sync for sync in plan if sync.what.slot == "gradients"), *turns])


def _messages(sync: Sync, n: int, shapes: Shapes, link: Link) -> list[tuple[Tensor | int, list[float]]] | None:
    """The messages of one round: the bytes that each rank sends, and the seconds of each phase of the transfer."""
    if n == 1 or sync.what.slot == "buffers":
        return []
    if sync.topology.site_size is not None and sync.topology.site_size < n:
        return None
    if sync.combine.extra_bytes or sync.combine.exchanges(sync.topology, n) != 1:
        return None
    names = sync.what.select({k: math.prod(s) for k, s in shapes.items()})
    flat = FlatTensors({name: torch.empty(tuple(shapes[name]), device="meta") for name in names})
    parts = [part for lane in flat.select(names) for part in buckets(lane, sync.what.bucket_mb * 1e6)]
    found = []
    for fields, count in Counter(tuple(tuple(field.shape) for field in part.fields) for part in parts).items():
        message = _message(sync, n, fields, link)
        if message is None:
            return None
        sent, spans = message
        found.append((count * sent, [count * span for span in spans]))
    return found


def _message(sync: Sync, n: int, shapes: tuple[Shape, ...], link: Link) -> tuple[Tensor | int, list[float]] | None:
    """One message of tensors with these shapes; ``None`` where there is no simple formula."""
    codec, _ = as_compressor(sync.codec)
    nbytes = Packing(codec.parts(shapes), shapes).nbytes
    if not sync.topology.is_mean(n):
        degree = _degree(sync.topology, n)
        return None if degree is None else (nbytes * degree, [link.exchange(nbytes * degree)])
    way = sync.transport
    if way == "auto" and sums(sync.codec, sync.combine):
        way = "all_reduce"
    if way == "auto":
        dense = 4 * sum(map(math.prod, shapes))
        phases = int(_loads(sync.codec, sync.combine, shapes, n).sum(1).max())
        each = {"all_gather": all_gather_bytes(nbytes, n), "two_phase": phases}
        way = choose(way, sync.codec, sync.combine, n, dense, each, link)[0]  # type: ignore[assignment]
    if way == "all_reduce":
        whole = codec.exact  # others are summed in several parts
        return (all_reduce_bytes(nbytes, n), [link.all_reduce(nbytes, n)]) if whole else None
    if way == "all_gather":
        return all_gather_bytes(nbytes, n), [link.all_gather(nbytes, n)]
    loads = _loads(sync.codec, sync.combine, shapes, n)
    return loads.sum(1), [link.exchange(int(loads.max()))] * 2


@lru_cache(maxsize=16)  # plans that differ in their schedules have the same messages
def _loads(codec: Codec, combine: Combine, shapes: tuple[Shape, ...], n: int) -> Tensor:
    """The bytes that each rank sends in each of two phases, of shape (n, 2)."""
    like = torch.empty(sum(map(math.prod, shapes)), device="meta")
    phases = TwoPhase(codec, as_compressor(codec)[0].parts(shapes), shapes, like, n, 0, results=combine.results)
    return torch.tensor(phases.loads, dtype=torch.float64)


def _degree(topology: Topology, n: int) -> int | None:
    """The number of receivers, if it is the same for all ranks in the first round, and for rank 0 in the following ones."""
    degree = len(topology.receivers(n, 0, 0))
    if any(len(topology.receivers(n, rank, 0)) != degree for rank in range(n)):
        return None
    rounds = range(min(topology.period(n) or 4, _ROUNDS))
    return degree if all(len(topology.receivers(n, 0, round_)) == degree for round_ in rounds) else None

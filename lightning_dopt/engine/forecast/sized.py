"""The engine with tensors that have a shape but no contents: messages have their real sizes, and nothing is computed."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, cast

import torch
from torch import Tensor
from typing_extensions import override

from lightning_dopt.comm.ledger import all_reduce_bytes
from lightning_dopt.comm.world import Comm, Pending
from lightning_dopt.compress import rounded_sum
from lightning_dopt.engine import Engine, own_steps
from lightning_dopt.engine.build import Builder, selected
from lightning_dopt.engine.channel import Channel
from lightning_dopt.engine.checks import ParameterChecks
from lightning_dopt.engine.codec_fitter import CodecFitter
from lightning_dopt.engine.codec_ladder import FOUR_BITS
from lightning_dopt.engine.due import Due
from lightning_dopt.engine.flight import Flight
from lightning_dopt.engine.forecast.in_flight import LONG_RUN, in_flight, of_replica_step
from lightning_dopt.engine.forecast.world import AllMachines, AllRanks
from lightning_dopt.engine.gradient_exchange import GradientExchange
from lightning_dopt.engine.gradient_runner import GradientRunner
from lightning_dopt.engine.lane_runner import LaneRunner
from lightning_dopt.engine.link_fitter import LinkFitter
from lightning_dopt.engine.placement import state_bytes
from lightning_dopt.engine.rounded import RoundedChannel
from lightning_dopt.engine.shared_times import SharedTimes
from lightning_dopt.engine.sync_runner import SyncRunner
from lightning_dopt.engine.two_levels import TwoLevelChannel
from lightning_dopt.flat.slots import FlatGradients, Handover, Lane
from lightning_dopt.outer import pooled
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.sync.transport import busiest, may_relay, sums

META = torch.device("meta")
_DONE = torch.empty(0)


class SizedLane(LaneRunner):
    """A lane that sends messages of the right sizes and ignores received ones."""

    def __init__(self, sync: Sync, lane: Lane, channel: Channel, *options: Any) -> None:
        super().__init__(sync, lane, channel, *options)
        self._loads: dict[Channel, tuple[list[Tensor], Tensor]] = {}

    @property
    def world(self) -> AllRanks:
        """That of the present channel."""
        return cast(AllRanks, self.channel.world)

    @override
    def own_step(self, step: int, leaves: bool) -> None:
        """Do nothing, since it sends nothing."""

    def _load(self, round_: int) -> tuple[list[Tensor], Tensor]:
        """The tensors to sum in this round, and the message for other transports."""
        channel = self.channel.at(round_)
        if channel not in self._loads:
            summands = []
            if channel.sums and self.world.size > 1:
                summands = _summands(channel)
            payload = torch.empty(channel.nbytes, dtype=torch.uint8, device=META)
            self._loads[channel] = (summands, payload)
        return self._loads[channel]

    def _round(self, round_: int) -> Comm[Tensor]:
        """Send and wait for everything in a round."""
        topology = self.channel.sync.topology
        label = self.channel.label
        if self.channel.averages_in is not None:
            message = torch.empty(self.lane.numel, dtype=self.lane.message_dtype, device=META)
            yield self.channel.averages_in.all_reduce(message, f"{label}/site")
        if self.world.size == 1:
            return _DONE
        if isinstance(self.channel, TwoLevelChannel):
            yield from self._in_sites(self.channel, round_)
            return _DONE
        exchanges = self.channel.exchanges
        channel = self.channel.at(round_)
        summands, payload = self._load(round_)
        errors = self._measure_errors(round_)
        for exchange in range(round_ * exchanges, (round_ + 1) * exchanges):
            for part in summands:
                yield from self._sum(channel, part)
            if channel.transport == "two_phase":
                yield self.world.chunks(channel.two_phase, 0, label)
                yield self.world.chunks(channel.two_phase, 1, label)
            elif channel.transport == "all_gather":
                yield self.world.all_gather(payload, label)
            elif channel.transport == "neighbors":
                yield self.world.gossip(payload.nbytes + self._extra_bytes(), topology, exchange, label)
            if errors is not None:
                yield errors
                errors = None
        return _DONE

    def _sum(self, channel: Channel, part: Tensor) -> Comm[None]:
        if not channel.encoder.compressor.rounds_sums:
            yield self.world.all_reduce(part, channel.label)
            return
        if channel.transfers.sums_in is not None:
            yield channel.transfers.sums_in.all_reduce(part, f"{channel.label}/site")
        nbytes = rounded_sum.chunk_bytes(len(part), self.world.size) + channel.transfers.inspection.nbytes
        for _ in range(rounded_sum.hops(self.world.size)):
            yield self.world.gossip(nbytes, channel.sync.topology, 0, channel.label)

    def _in_sites(self, channel: TwoLevelChannel, round_: int) -> Comm[None]:
        """Send everything that :meth:`TwoLevelChannel.mix` sends."""
        label = f"{channel.label}/site"
        share = channel.between.lane
        yield channel.inside.all_reduce(torch.empty(self.lane.numel, dtype=share.message_dtype, device=META), label)
        yield from SizedLane(self.sync, share, channel.between, [])._round(round_)
        yield channel.inside.all_gather(torch.empty(share.numel, dtype=share.message_dtype, device=META), label)

    def _measure_errors(self, round_: int) -> Pending | None:
        """Sum the errors by which a budget chooses again; the choice itself cannot be forecast."""
        allocation = self.channel.encoder.allocation
        if allocation is None or not allocation.budget.due(round_):
            return None
        return self.world.all_reduce(torch.empty(allocation.entries, device=META), self.channel.label)

    def _extra_bytes(self) -> int:
        """Bytes that the combine adds to each message; it adds none if its weights stay one."""
        if self.channel.state.combine:
            return self.sync.combine.extra_bytes
        return 0

    @override
    def send(self, step: int, round_: int) -> None:
        flight = Flight(self._round(round_), step)
        flight.hops = self.channel.at(round_).hops
        flight.start()
        self.flights.append(flight)

    @override
    def apply(self, step: int) -> Comm[None]:
        if self.awaited:
            yield from self._finish()
        self.last_step = step

    def _finish(self) -> Comm[None]:
        yield from self.flights.pop(0).finish()
        if self.outer is not None and self.outer.site is not None:
            yield from self.outer.gather(self.outer.site)
        if isinstance(self.channel, RoundedChannel):
            yield from self.channel.gather(self.lane.live)

    @override
    def drain(self) -> Comm[None]:
        while self.flights:
            yield from self._finish()

    def memory(self) -> dict[str, int]:
        """Bytes that this lane stores, by purpose."""
        channel = self.channel.at(LONG_RUN)
        if channel.sums:
            # This creates the codec's warm starts, which count as its memory.
            _summands(channel)
        has_own_steps = own_steps.is_due(self.sync, self.sender, 1, leaves=True)
        return {
            "anchors": _size(self.anchor),
            "own steps": own_steps.DTYPE.itemsize * self.lane.numel if has_own_steps else 0,
            "outer optimizer": self._outer_state() + _size(self.anchor) * (self.sender.gradients is not None),
            "codec memory": _size(self.channel.tensors()) + self._neighbor_copies(),
        }

    def transports(self) -> dict[str, int]:
        """Bytes of one exchange by transport, with the one in use first; between sites, if there are any."""
        channel = self.channel
        if isinstance(channel, TwoLevelChannel):
            channel = channel.between
        n = channel.world.size
        channel = channel.at(0)
        if channel.transport == "neighbors":
            topology = channel.sync.topology
            degree = max(len(topology.receivers(n, j, k)) for j in range(n) for k in range(topology.period(n) or 1))
            return {"neighbors": degree * (channel.nbytes + self._extra_bytes())}
        if channel.encoder.compressor.rounds_sums:
            chunks = sum(rounded_sum.chunk_bytes(len(part), n) for part in _summands(channel))
            return {"all_reduce": rounded_sum.hops(n) * (n - 1) * chunks}
        found = busiest(channel.two_phase, channel.nbytes)
        if not may_relay(channel.sync.codec):
            del found["two_phase"]
        if sums(channel.sync.codec, channel.sync.combine):
            found["all_reduce"] = 0
            if n > 1:
                found["all_reduce"] = sum(all_reduce_bytes(part.nbytes, n) for part in _summands(channel))
        return {channel.transport: found.pop(channel.transport)} | found

    def _neighbor_copies(self) -> int:
        """Bytes of the copies that a memory stores for neighbors: two for each neighbor, on the rank with most neighbors."""
        if not self.channel.state.by_neighbor:
            return 0
        channel = self.channel.between if isinstance(self.channel, TwoLevelChannel) else self.channel
        n = channel.world.size
        topology = channel.sync.topology
        period = topology.period(n)
        if period is None:
            # Without a period, every rank may become a neighbor.
            copies = 2 * (n - 1)
        else:
            copies = _most_partners(topology.receivers, n, period) + _most_partners(topology.neighbors, n, period)
        return copies * channel.lane.numel * self.lane.message_dtype.itemsize

    def _outer_state(self) -> int:
        if self.outer is None:
            return 0
        if self.sender.gradients is not None:
            pooled.prepare(self.optimizer, self.sender.gradients.send(self.lane.fields, self.outer.anchor, 1))
        self.outer.step_share(torch.empty_like(self.outer.anchor))
        return sum(_size(dict(state)) for state in self.outer.optimizer.state.values())


class _NoCopy(FlatGradients):
    """Gradients without contents, which need no copies."""

    @override
    def gather(self) -> None:
        pass

    @override
    def scatter(self, used: Sequence[bool] | None = None, handover: Handover = Handover.NEW) -> None:
        pass


class _SizedExchange(GradientExchange):
    """Gradients without contents."""

    @override
    def refused(self, group: int, flags: Tensor) -> bool:
        """Assume that all gradients are finite."""
        return False

    @override
    def used(self, gradients: Sequence[GradientRunner], received: Tensor | None) -> list[bool] | None:
        """Assume that all parameters have gradients."""
        return None


class _SizedDue(Due):
    """Decides which syncs are due without measuring distances."""

    @override
    def measure(self, step: int) -> Comm[None]:
        """Assume that every schedule that measures needs a sync."""
        for runner in self.runners:
            if runner.sync.when.measured and runner.sync.when.due(step):
                self.far[repr(runner.sync.when)] = True
        return
        yield


class _SizedTimes(SharedTimes):
    """Knows the virtual times of all ranks without a message."""

    @override
    def _busy_seconds(self) -> float:
        return max(rank.clock.now - rank.clock.stall_s for rank in cast(AllRanks, self.world).ranks)

    @property
    @override
    def _known_round_trip(self) -> float:
        return min(rank.clock.link.latency for rank in cast(AllRanks, self.world).ranks)

    @override
    def _maximum(self, values: list[float]) -> list[float]:
        # The all-reduce is started only to count its bytes.
        super()._maximum(values)
        return values


class _SizedFitter(_SizedTimes, LinkFitter):
    pass


class _SizedCodecFitter(_SizedTimes, CodecFitter):
    pass


class _SizedBuilder(Builder):
    lane_class = SizedLane
    machines_class = AllMachines  # type: ignore[assignment]  # mypy takes the base for a method


class _SizedChecks(ParameterChecks):
    """Assume that parameters are finite and equal."""

    @override
    def finite(self, lanes: Sequence[Lane], label: str, step: int, waits: bool = False) -> None:
        pass

    @override
    def equal(self, lanes: Sequence[Lane], label: str, step: int) -> Comm[None]:
        """Send a digest of the same size."""
        yield self.world.all_reduce(torch.empty(self.world.size, 4, device=META), label, overhead=True)


class SizedEngine(Engine):
    """The engine for tensors without contents."""

    builder_class = _SizedBuilder
    checks_class = _SizedChecks
    codec_fitter_class = _SizedCodecFitter
    due_class = _SizedDue
    fitter_class = _SizedFitter
    gradient_exchange_class = _SizedExchange
    shares_start = False

    def __init__(
        self,
        plan: Plan,
        parameters: dict[str, Tensor],
        world: AllRanks,
        buffers: dict[str, Tensor],
        lr: Callable[[int], float] | None,
    ) -> None:
        def learning_rate(name: str) -> float:
            if lr is None:
                # Schedules that read the learning rate then have their shortest rounds.
                return math.inf
            return lr(self.step)

        super().__init__(
            plan,
            parameters,
            world,
            buffers,
            learning_rate,
            lambda name, _: torch.empty_like(parameters[name]),
            optimizers=[torch.optim.AdamW(list(parameters.values()))],  # for corrections that read options
        )
        # Corrections send no bytes, so they do not run. They are kept to count their memory.
        self._bound = self.corrections
        self.corrections = []
        self.gradient_exchange.corrections = []
        once = all(correction.passes == 1 for correction in self._bound)
        self.has_second_pass = not once or bool(self.between)
        # A sync may use the buckets of an earlier one.
        owners = {id(gradient.copies[0]): gradient for gradient in reversed(self.gradients[0])}
        self._copies = sum(_gradient_copy(gradient, once) for gradient in owners.values())
        for gradient in self.gradients[0]:
            gradient.copies = [_NoCopy(self.parameters, copy.lane) for copy in gradient.copies]

    @property
    def lanes(self) -> list[SizedLane]:
        """The lanes of all syncs."""
        return [lane for runner in self.all_runners for lane in _lanes(runner)]

    def transports(self) -> dict[str, dict[str, int]]:
        """Bytes of one exchange by sync and transport, with the one in use first."""
        found: dict[str, dict[str, int]] = {}
        for runner in self.all_runners:
            by_lane = [lane.transports() for lane in _lanes(runner)]
            largest = max(by_lane, key=_bytes_in_use, default={})
            found[runner.label] = {way: sum(ways[way] for ways in by_lane) for way in largest}
        return found

    def reasons(self) -> dict[str, str]:
        """Reason for the first of :meth:`transports`, by sync."""
        found = {}
        for runner in self.all_runners:
            if runner.lanes:
                most = max(_lanes(runner), key=lambda lane: _bytes_in_use(lane.transports()))
                found[runner.label] = most.channel.at(0).reason
        return found

    def rounds(self) -> dict[str, int]:
        """Number of rounds by label."""
        return {runner.label: runner.rounds for runner in self.all_runners}

    def replanned(self) -> dict[str, int]:
        """Periods of budgets by label."""
        found = [(lane.channel.label, lane.channel.encoder.allocation) for lane in self.lanes]
        return {label: allocation.budget.every for label, allocation in found if allocation is not None}

    def _moved_states(self) -> int:
        """Bytes of the largest optimizer state that a round moves into a flat buffer."""
        syncs = [sync for sync in self.plan if sync.what.slot == "optimizer"]
        return max((sum(self.parameters[n].nbytes for n in selected(s, self.parameters)) for s in syncs), default=0)

    def _trackers(self) -> int:
        """Bytes of messages that corrections write to, without those that are part of their state."""
        kept = {id(t) for correction in self._bound for t in correction.state().values()}
        lanes = [
            lane.lane
            for runner in self.all_runners
            if runner.sync.what.slot in ("tracker", "reference")
            for lane in runner.lanes
        ]
        return sum(_size(lane.live) for lane in lanes if id(lane.live) not in kept)

    def _undo_copies(self) -> int:
        """Bytes of the copies to which channels return after a damaged message or a skipped step."""
        may_skip = []
        if self.gradient_exchange.on_nonfinite == "skip" and not self._bound:
            may_skip = [gradient.runner for gradient in self.gradients[0]]
        nbytes = 0
        for runner in self.all_runners:
            for lane in runner.lanes:
                if lane.channel.checksum or runner in may_skip:
                    nbytes += _size(lane.channel.state.kinds())
        return nbytes

    def offloaded(self) -> int:
        """Bytes of :meth:`memory` that ``offload="auto"`` can move to the host."""
        lanes = [lane for lane in self.lanes if lane.sync.what.slot == "parameters"]
        copies = [lane.lane.live.nbytes for lane in lanes if lane.copies_live and lane.sync.apply.merge.elementwise]
        of_own_steps = sum(lane.memory()["own steps"] for lane in lanes)
        return state_bytes(self.plan, self.parameters) + of_own_steps + max(copies, default=0)

    def peak_memory(self) -> dict[str, int]:
        """Before the first step, return :meth:`memory` with the codec that needs most, since a run may come to each."""
        found = [self.memory()]
        if self.codec_fitter is not None:
            rungs = self.codec_fitter.ladder.nbytes
            self.codec_fitter.begin_on(min((rung for rung in rungs if rung > FOUR_BITS), default=0))
            found.append(self.memory())
            self.codec_fitter.begin_on(0)
        return max(found, key=lambda used: sum(used.values()))

    def memory(self) -> dict[str, int]:
        """Bytes beyond model, gradients and inner optimizer."""
        steps = [] if self.replica_step is None else self.replica_step.steps
        itemsize = getattr(torch, self.plan.state_dtype).itemsize
        used = {
            "gradient copy": self._copies,
            "corrections": sum(_size(c.state()) + sum(_size(t) for t in c.scratch()) for c in self._bound),
            "outer step": sum(step.anchor.nbytes + itemsize * step.lane.numel for step in steps),
            "buffer message": _size(self.buffers.lane.live),
            "tracker copy": self._trackers(),
        }
        for lane in self.lanes:
            for purpose, nbytes in lane.memory().items():
                used[purpose] = used.get(purpose, 0) + nbytes
        rounds = in_flight(self.all_runners, self.fitter is not None, of_replica_step(self.replica_step))
        used["in flight"] = max(rounds, self._moved_states(), self.masks.nbytes)
        used["kept for undo"] = self._undo_copies()
        return {purpose: nbytes for purpose, nbytes in used.items() if nbytes}


def _bytes_in_use(transports: dict[str, int]) -> int:
    """Return the bytes of the transport in use, which comes first."""
    return next(iter(transports.values()))


def _most_partners(partners: Callable[[int, int, int], list[int]], n: int, period: int) -> int:
    """Return the most different ranks that ``partners(n, rank, round)`` gives one rank within a period."""
    most = 0
    for rank in range(n):
        distinct = {j for round_ in range(period) for j in partners(n, rank, round_)}
        most = max(most, len(distinct))
    return most


def _gradient_copy(gradient: GradientRunner, one_pass: bool) -> int:
    """Bytes of the buckets next to the gradients: only the largest, if gradients move into them during backward."""
    sizes = [sum(map(_size, copy.views)) for copy in gradient.copies]
    if gradient.adopts and one_pass:
        return max(sizes)
    return sum(sizes)


def _lanes(runner: SyncRunner) -> list[SizedLane]:
    """The lanes of a sync, created by :class:`_SizedBuilder`."""
    return cast(list[SizedLane], runner.lanes)


def _summands(channel: Channel) -> list[Tensor]:
    """The tensors that a linear codec sums for one message, in order; this creates its warm starts."""
    value = torch.empty(channel.lane.numel, dtype=channel.lane.message_dtype, device=META)
    residual = (value, -1.0) if channel.encoder.compressor.rounds_sums else None
    rounds = channel.encoder.packing.rounds(value, channel.state.codec, 0, channel.world.size, moved=residual)
    parts = []
    try:
        part = next(rounds)
        while True:
            parts.append(part)
            part = rounds.send(part)
    except StopIteration:
        return parts


def _size(value: Any) -> int:
    """Bytes of a tensor, or of all tensors in a dictionary."""
    if isinstance(value, dict):
        return sum(_size(v) for v in value.values())
    if isinstance(value, Tensor):
        return value.nbytes
    return 0

"""A world that simulates all of its ranks at once, and counts the bytes and the waiting time of each."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from typing import TypeVar, cast

from torch import Tensor
from typing_extensions import override

from lightning_dopt.comm.ledger import Ledger, all_gather_bytes, all_reduce_bytes, flag_bytes
from lightning_dopt.comm.link import Link, LinkClock, one_per_rank, slowest
from lightning_dopt.comm.world import Pending, World
from lightning_dopt.sync.transport import TwoPhase
from lightning_dopt.topology.base import Topology

T = TypeVar("T")


@dataclass
class _Rank:
    clock: LinkClock
    ledger: Ledger = field(default_factory=Ledger)


@dataclass(eq=False)
class _Transfer(Pending):
    """A pending operation of all ranks: start and duration of each rank's transfer, and the ranks that each waits for."""

    world: AllRanks
    label: str
    began: list[float]
    seconds: list[float]
    sources: list[list[int]] | None

    @override
    def wait(self) -> None:
        world = self.world
        began = world.per_rank(self.began)
        seconds = world.per_rank(self.seconds)
        travel = world.travel_of(self.label)
        if travel is not None:
            travel.modelled += max(seconds)
        # Ranks that wait for the same others share one list of them, so its maxima are computed once.
        latest: dict[int, tuple[float, float]] = {}
        for i, rank in enumerate(world.ranks):
            sources = None if self.sources is None else self.sources[i]
            if id(sources) not in latest:
                longest = 0.0 if world.uniform else _most(seconds, sources)
                latest[id(sources)] = (_most(began, sources), longest)
            last_start, longest = latest[id(sources)]
            rank.clock.wait(max(last_start, began[i]) + max(longest, seconds[i]))


def _most(times: list[float], ranks: list[int] | None) -> float:
    """Return the largest time of some ranks; ``None`` means all."""
    if ranks is None:
        return max(times, default=0.0)
    return max(map(times.__getitem__, ranks), default=0.0)


class AllRanks(World):
    """A world that simulates all of its ranks: as one rank while all are equal, as ``n`` ranks from the first difference on."""

    counts_inside_sites = True
    has_parts = True
    crossing = 0
    """The payload bytes that have left the first machine."""

    def __init__(self, size: int, link: Link | Sequence[Link] | None) -> None:
        super().__init__(0, size)
        known = one_per_rank("forecast", link, size)
        self._common = None if known is None else slowest(known)
        links = known or [Link()]
        self.uniform = all(each is links[0] or each == links[0] for each in links)
        """Whether all ranks have equal links, so that one stands for all."""
        self._links = links[:1] if self.uniform else links
        self.ranks = [_Rank(LinkClock(each)) for each in self._links]
        self._loads: dict[tuple[int, int], list[tuple[int, list[int]]]] = {}

    @property
    @override
    def link(self) -> Link | None:
        """The slowest link, since all ranks must make the same choice."""
        return self._common

    def _link_of(self, rank: int) -> Link:
        if self.uniform:
            return self._links[0]
        return self._links[rank]

    def compute(self, seconds: list[float]) -> None:
        """Advance the clocks of all ranks by their time of computation."""
        spans = self._spread(seconds)
        for rank, span in zip(self.ranks, spans, strict=True):
            rank.clock.compute(span)

    def most_since(self, before: list[int]) -> int:
        """Largest number of bytes that a rank has sent since ``before``."""
        start = self.per_rank(before)
        return max(rank.ledger.bytes - old for rank, old in zip(self.ranks, start, strict=True))

    def per_rank(self, values: list[T]) -> list[T]:
        """Return one value for each of :attr:`ranks`. A single value that stood for all ranks is repeated."""
        if len(values) == len(self.ranks):
            return values
        return values * len(self.ranks)

    def _spread(self, values: list[T]) -> list[T]:
        """Return one value per rank; the first difference between values splits the common rank into ``n``."""
        if len(self.ranks) == 1 and any(v != values[0] for v in values):
            self.ranks = [deepcopy(self.ranks[0]) for _ in range(self.size)]
        if len(self.ranks) == 1:
            return values[:1]
        return self.per_rank(values)

    def _start(
        self,
        label: str,
        sent: list[int],
        seconds: list[float],
        sources: list[list[int]] | None = None,
        overhead: bool = False,
        fast: bool = False,
    ) -> _Transfer:
        loads = self._spread(list(zip(sent, seconds, strict=True)))
        began = []
        for rank, (nbytes, span) in zip(self.ranks, loads, strict=True):
            rank.ledger.count(label, nbytes, overhead)
            began.append(rank.clock.now if fast else rank.clock.post(span) - span)
        if len(self.ranks) == 1:
            sources = None
        return _Transfer(self, label, began, [span for _, span in loads], sources)

    @property
    def _rows(self) -> Sequence[Sequence[int]]:
        """The groups of ranks that each run an operation of this world."""
        return [range(self.size)]

    def _on_shared_link(
        self, sends: Callable[[int], Mapping[int, int]], sent: list[int], seconds: list[float]
    ) -> list[float]:
        """Count the bytes that leave the first machine, and return the durations if each machine's link carries so many.

        Args:
            sends: Returns the bytes that a rank sends, by receiver.
            sent: The bytes of each rank, or of one for all.
            seconds: Their durations on links of their own.
        """
        whole = cast(AllRanks, self.whole or self)
        local = whole.per_machine
        if local == 1 or self.fast:
            return seconds
        leaving = 0
        for row in self._rows:
            for position in range(bisect_left(row, local)):
                leaving += sum(nbytes for j, nbytes in sends(position).items() if row[j] >= local)
        whole.crossing += leaving
        link = self._common or Link()
        return [max(0.0, span + link.transfer(leaving - own)) for own, span in zip(sent, seconds, strict=True)]

    def _in_ring(self, nbytes: int, seconds: list[float]) -> list[float]:
        return self._on_shared_link(lambda rank: {(rank + 1) % self.size: nbytes}, [nbytes] * len(seconds), seconds)

    @override
    def all_reduce(self, tensor: Tensor, label: str, *, overhead: bool = False) -> Pending:
        nbytes = tensor.nbytes
        seconds = [each.all_reduce(nbytes, self.size) for each in self._links]
        if not overhead:
            seconds = self._in_ring(all_reduce_bytes(nbytes, self.size), seconds)
        return self._start(label, [all_reduce_bytes(nbytes, self.size)] * len(seconds), seconds, overhead=overhead)

    @override
    def all_gather(self, payload: Tensor, label: str) -> Pending:
        nbytes = payload.nbytes
        seconds = [each.all_gather(nbytes, self.size) for each in self._links]
        seconds = self._in_ring(all_gather_bytes(nbytes, self.size), seconds)
        return self._start(label, [all_gather_bytes(nbytes, self.size)] * len(seconds), seconds)

    def gossip(self, nbytes: int, topology: Topology, round_: int, label: str) -> Pending:
        """Exchange messages of ``nbytes`` between all neighbors of this round."""
        loads = self._degrees(topology, round_)
        sent = [nbytes * out for out, _ in loads]
        most = [max(s, nbytes * len(sources)) for s, (_, sources) in zip(sent, loads, strict=True)]
        seconds = [self._link_of(rank).exchange(each) for rank, each in enumerate(most)]

        def sends(rank: int) -> dict[int, int]:
            return dict.fromkeys(topology.receivers(self.size, rank, round_), nbytes)

        seconds = self._on_shared_link(sends, sent, seconds)
        return self._start(label, sent, seconds, [sources for _, sources in loads])

    def chunks(self, two_phase: TwoPhase, phase: int, label: str) -> Pending:
        """Send chunks: in the first phase to their owners, in the second from their owners to all."""
        sent = [load[phase] for load in two_phase.loads]
        got = [load[1 - phase] for load in two_phase.loads]
        ranks = list(range(self.size))
        none: list[int] = []
        if phase == 0:
            sources = [ranks if chunk.nbytes else none for chunk in two_phase.chunks]
        else:
            sources = [[j for j in ranks if two_phase.chunks[j].nbytes]] * self.size
        seconds = [self._link_of(rank).exchange(max(pair)) for rank, pair in enumerate(zip(sent, got, strict=True))]

        def sends(rank: int) -> dict[int, int]:
            if phase == 0:
                return {j: chunk.nbytes for j, chunk in enumerate(two_phase.chunks)}
            return dict.fromkeys(ranks, two_phase.results[rank].nbytes)

        return self._start(label, sent, self._on_shared_link(sends, sent, seconds), sources)

    def _degrees(self, topology: Topology, round_: int) -> list[tuple[int, list[int]]]:
        """For each rank, the number of receivers and the ranks that it receives from."""
        period = topology.period(self.size)
        key = (id(topology), round_ % period if period else -1)
        if period is None or key not in self._loads:
            self._loads[key] = [
                (len(topology.receivers(self.size, i, round_)), topology.neighbors(self.size, i, round_))
                for i in range(self.size)
            ]
        return self._loads[key]

    @override
    def all_reduce_max(self, tensor: Tensor, label: str) -> Pending:
        sent = [flag_bytes(tensor.nbytes, self.size)] * len(self._links)
        return self._start(label, sent, [0.0] * len(self._links), overhead=True)

    @override
    def exchange(
        self,
        send: Mapping[int, Tensor],
        receive: Mapping[int, int],
        label: str,
        boxes: Mapping[int, Tensor] | None = None,
    ) -> Pending:
        """Not supported: :meth:`gossip` runs the exchange for all ranks."""
        raise NotImplementedError

    @override
    def _make_part(self, rows: Sequence[Sequence[int]]) -> World:
        return AllRows(self, rows)


class AllRows(AllRanks):
    """A world that simulates all rows of ranks at once: each row runs the same operation among its own ranks.

    Args:
        whole: All ranks.
        rows: Every rank once, in rows of equal length.
    """

    def __init__(self, whole: AllRanks, rows: Sequence[Sequence[int]]) -> None:
        World.__init__(self, 0, len(rows[0]))
        self.all = whole
        self._sending = rows
        self._row_of = {rank: (row, k) for row in rows for k, rank in enumerate(row)}
        self._common = whole._common
        self._links = whole._links
        self.uniform = whole.uniform
        self._loads = {}

    @property
    @override
    def _rows(self) -> Sequence[Sequence[int]]:
        return self._sending

    @override
    def _start(
        self,
        label: str,
        sent: list[int],
        seconds: list[float],
        sources: list[list[int]] | None = None,
        overhead: bool = False,
        fast: bool = False,
    ) -> _Transfer:
        """Start the operation in all rows. The arguments are by position in a row, and are translated to global ranks."""
        places = [self._row_of[rank] for rank in sorted(self._row_of)]
        # Equal lists of sources stay one object, for the cache in _Transfer.wait.
        translated: dict[tuple[int, int], list[int]] = {}
        needed = []
        whole_row = list(range(self.size))
        for row, position in places:
            in_row = sources[position] if sources else whole_row
            key = (id(row), id(in_row))
            if key not in translated:
                translated[key] = [row[j] for j in in_row]
            needed.append(translated[key])
        if self.fast:
            seconds = [0.0] * len(seconds)
            if not self.all.counts_inside_sites:
                sent = [0] * len(sent)
        is_by_position = self.size > 1 and len(sent) == self.size
        if is_by_position:
            sent = [sent[position] for _, position in places]
            seconds = [seconds[position] for _, position in places]
        if len(self._sending) * self.size < len(places):
            sent = [sent[rank % len(sent)] if row is self._sending[0] else 0 for rank, (row, _) in enumerate(places)]
            seconds = [seconds[rank % len(seconds)] for rank in range(len(places))]
        return self.all._start(label, sent, seconds, needed, overhead, self.fast)


class AllMachines(AllRows):
    """Simulates a :class:`~lightning_dopt.comm.machines.MachineWorld`: only the first rank of each machine sends."""

    def __init__(self, whole: AllRanks, within: int) -> None:
        rows = [list(range(place, whole.size, within)) for place in range(within)]
        super().__init__(whole, rows)
        self.whole = whole
        self._sending = rows[:1]

"""A world that simulates all of its ranks at once, and counts the bytes and the waiting time of each."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from typing import TypeVar

from torch import Tensor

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


class _Transfer(Pending):
    """A pending operation of all ranks: start and duration of each rank's transfer, and the ranks that each waits for."""

    def __init__(
        self, world: AllRanks, label: str, began: list[float], seconds: list[float], sources: list[list[int]] | None
    ) -> None:
        self.world, self.label, self.began, self.seconds, self.sources = world, label, began, seconds, sources

    def wait(self) -> None:
        """See :meth:`Pending.wait`."""
        count = len(self.world.ranks)
        began, seconds = (x if len(x) == count else x * count for x in (self.began, self.seconds))
        uniform = self.world.uniform
        if (travel := self.world.travel_of(self.label)) is not None:
            travel.modelled += max(seconds)
        latest: dict[int, tuple[float, float]] = {}  # ranks that wait for the same others share one list of them
        for i, rank in enumerate(self.world.ranks):
            ends = None if self.sources is None else self.sources[i]
            if id(ends) not in latest:
                latest[id(ends)] = _most(began, ends), 0.0 if uniform else _most(seconds, ends)
            ready, span = latest[id(ends)]
            rank.clock.wait(max(ready, began[i]) + max(span, seconds[i]))


def _most(times: list[float], ranks: list[int] | None) -> float:
    """Return the largest time of some ranks; ``None`` means all."""
    return max(times if ranks is None else map(times.__getitem__, ranks), default=0.0)


class AllRanks(World):
    """A world that simulates all of its ranks: as one rank while all are equal, as ``n`` ranks from the first difference on."""

    counts_inside_sites = True

    def __init__(self, size: int, link: Link | Sequence[Link] | None) -> None:
        super().__init__(0, size)
        known = one_per_rank("forecast", link, size)
        self._common = slowest(known) if known is not None else None
        self.uniform = known is None or all(each is known[0] or each == known[0] for each in known)
        self._links = [known[0] if known is not None else Link()] if self.uniform or known is None else known
        self.ranks = [_Rank(LinkClock(each)) for each in self._links]
        self._loads: dict[tuple[int, int], list[tuple[int, list[int]]]] = {}

    @property
    def link(self) -> Link | None:
        """See :attr:`World.link`; the slowest one, since all ranks must make the same choice."""
        return self._common

    def _of(self, rank: int) -> Link:
        return self._links[0] if self.uniform else self._links[rank]

    def compute(self, seconds: list[float]) -> None:
        """Advance the clocks of all ranks by their time of computation."""
        spans = self._spread(seconds)
        for rank, span in zip(self.ranks, spans, strict=True):
            rank.clock.compute(span)

    def most_since(self, before: list[int]) -> int:
        """Largest number of bytes that a rank has sent since ``before``."""
        start = before if len(before) == len(self.ranks) else before * len(self.ranks)
        return max(rank.ledger.bytes - old for rank, old in zip(self.ranks, start, strict=True))

    def _spread(self, values: list[T]) -> list[T]:
        """Return one value per rank; the first difference between values splits the common rank into ``n``."""
        if len(self.ranks) == 1 and any(v != values[0] for v in values):
            self.ranks = [deepcopy(self.ranks[0]) for _ in range(self.size)]
        if len(self.ranks) == 1:
            return values[:1]
        return values if len(values) == self.size else values * self.size

    def _start(
        self,
        label: str,
        sent: list[int],
        seconds: list[float],
        sources: list[list[int]] | None = None,
        overhead: bool = False,
    ) -> _Transfer:
        loads = self._spread(list(zip(sent, seconds, strict=True)))
        began = []
        for rank, (nbytes, span) in zip(self.ranks, loads, strict=True):
            rank.ledger.sent(label, 0 if overhead else nbytes, nbytes if overhead else 0)
            began.append(rank.clock.post(span) - span)
        alone = len(self.ranks) == 1
        return _Transfer(self, label, began, [span for _, span in loads], None if alone else sources)

    def all_reduce(self, tensor: Tensor, label: str, *, overhead: bool = False) -> Pending:
        """See :meth:`World.all_reduce`."""
        nbytes = tensor.nbytes
        seconds = [each.all_reduce(nbytes, self.size) for each in self._links]
        return self._start(label, [all_reduce_bytes(nbytes, self.size)] * len(seconds), seconds, overhead=overhead)

    def all_gather(self, payload: Tensor, label: str) -> Pending:
        """See :meth:`World.all_gather`."""
        nbytes = payload.nbytes
        seconds = [each.all_gather(nbytes, self.size) for each in self._links]
        return self._start(label, [all_gather_bytes(nbytes, self.size)] * len(seconds), seconds)

    def gossip(self, nbytes: int, topology: Topology, round_: int, label: str) -> Pending:
        """Exchange messages of ``nbytes`` between all neighbors of this round."""
        loads = self._degrees(topology, round_)
        sent = [nbytes * out for out, _ in loads]
        most = [max(s, nbytes * len(sources)) for s, (_, sources) in zip(sent, loads, strict=True)]
        seconds = [self._of(rank).exchange(each) for rank, each in enumerate(most)]
        return self._start(label, sent, seconds, [sources for _, sources in loads])

    def chunks(self, two_phase: TwoPhase, leg: int, label: str) -> Pending:
        """Send chunks: in the first phase to their owners, in the second from their owners to all."""
        sent = [load[leg] for load in two_phase.loads]
        got = [load[1 - leg] for load in two_phase.loads]
        ranks = list(range(self.size))
        none: list[int] = []
        if leg == 0:
            sources = [ranks if chunk.nbytes else none for chunk in two_phase.chunks]
        else:
            sources = [[j for j in ranks if two_phase.chunks[j].nbytes]] * self.size
        seconds = [self._of(rank).exchange(max(pair)) for rank, pair in enumerate(zip(sent, got, strict=True))]
        return self._start(label, sent, seconds, sources)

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

    def all_reduce_max(self, tensor: Tensor, label: str) -> Pending:
        """See :meth:`World.all_reduce_max`."""
        sent = [flag_bytes(tensor.nbytes, self.size)] * len(self._links)
        return self._start(label, sent, [0.0] * len(self._links), overhead=True)

    def exchange(
        self,
        send: Mapping[int, Tensor],
        receive: Mapping[int, int],
        label: str,
        boxes: Mapping[int, Tensor] | None = None,
    ) -> Pending:
        """Not supported: :meth:`gossip` runs the exchange for all ranks."""
        raise NotImplementedError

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
        self.all, self._row_of = whole, {rank: (row, k) for row in rows for k, rank in enumerate(row)}
        self._common, self._links, self.uniform = whole._common, whole._links, whole.uniform
        self._loads = {}

    def _start(
        self,
        label: str,
        sent: list[int],
        seconds: list[float],
        sources: list[list[int]] | None = None,
        overhead: bool = False,
    ) -> _Transfer:
        places = [place for _, place in sorted(self._row_of.items())]
        shared: dict[tuple[int, int], list[int]] = {}
        needed = []
        for row, place in places:
            ends = sources[place] if sources else None
            if (id(row), id(ends)) not in shared:
                shared[id(row), id(ends)] = list(row) if ends is None else [row[j] for j in ends]
            needed.append(shared[id(row), id(ends)])
        seconds = [0.0] * len(seconds) if self.fast else seconds
        if self.fast and not self.all.counts_inside_sites:
            sent = [0] * len(sent)
        if len(sent) == self.size > 1:  # one for each place in a row
            sent, seconds = [sent[place] for _, place in places], [seconds[place] for _, place in places]
        return self.all._start(label, sent, seconds, needed, overhead)

"""Base class for communication between ranks: two reductions, all-gather, and exchange with neighbors."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Mapping, Sequence
from typing import Any, TypeVar

from torch import Tensor

from lightning_dopt._utils.profiling import phase
from lightning_dopt.comm.leave_out import LeaveOut
from lightning_dopt.comm.ledger import Ledger
from lightning_dopt.comm.link import Link, LinkClock
from lightning_dopt.comm.links import Links
from lightning_dopt.comm.travel import Travel
from lightning_dopt.errors import RefusalError

T = TypeVar("T")


class SyncError(RuntimeError):
    """Communication failed. The message names the rank, step, sync and missing ranks."""


class Pending(ABC):
    """A pending communication. Coroutines yield it where they need the result, and :meth:`World.run` waits for it."""

    label: str
    """Name of the sync that started it."""

    def pass_on(self) -> None:  # noqa: B027
        """If a result takes two transfers, wait for the first and start the second. Simulated ranks all do so before any waits."""

    def unite(self, own: Tensor) -> None:  # noqa: B027
        """If several devices act as this rank, let the wait replace ``own`` by the bytes of the one that sends."""

    @abstractmethod
    def wait(self) -> Any:
        """Wait for the result and return it.

        Raises:
            SyncError: another rank failed or did not answer in time.
        """


Comm = Generator[Pending, Any, T]
"""A communication coroutine: yields pending communications and is sent their results."""


def run(comm: Comm[T]) -> T:
    """Run a communication coroutine to its end and return its result. Waits for each pending communication."""
    try:
        pending = next(comm)
        while True:
            with phase("wait"):
                result = pending.wait()
            pending = comm.send(result)
            # The result may be large, and must not stay alive during the next wait.
            del result
    except StopIteration as stop:
        return stop.value


class World(ABC):
    """Communication of one rank with the others. All operations are asynchronous and return a :class:`Pending`.

    All ranks must start the same operations in the same order. Do not change a tensor that is being sent until the
    result is available. Operations count their bytes in :attr:`ledger` under ``label``.
    """

    rank: int
    size: int
    whole: World | None = None
    """The world from which this one was created by :meth:`part`."""
    fast = False
    """Whether messages take no time on the virtual clock."""
    continues = False
    """Whether training continues with the weights of this rank after a round has failed."""
    leave_out: LeaveOut | None = None
    """Timing of rounds that end without the slowest ranks; ``None``: all ranks wait for all."""
    travel: Travel | None = None
    """Times the messages of some syncs, in this world and its parts."""
    per_machine = 1
    """The number of consecutive ranks that share a link; see :attr:`Ledger.crossing`. Parts use that of the whole."""
    _in_whole: Sequence[int] = ()
    """In a part, the numbers that its ranks have in the whole."""
    has_parts = False
    """Whether :meth:`part` is possible."""
    sends_in_turn = False
    """Whether an operation begins only when the one before it has ended, as under NCCL."""
    can_block = True
    """Whether a hook may wait for a transfer, outside :meth:`run`."""
    _step = 0

    def __init__(self, rank: int, size: int, clock: LinkClock | None = None, links: Links | None = None) -> None:
        self.rank = rank
        self.size = size
        self.clock = clock
        self.ledger = Ledger()
        self.links = links
        """State of the links to other ranks; ``None`` if the options allow neither lost ranks nor paused links."""
        self.present = list(range(size))
        """The ranks that took part in the last collective: all except lost ones."""
        self.weights: dict[int, float] | None = None
        """Weights of the contributors if only some ranks contribute to a mean; ``None`` uses the weights of the topology."""
        self.parts: dict[str, World] = {}
        """The subgroups created so far, by their rows."""

    @property
    def step(self) -> int:
        """The current optimizer step, for error messages."""
        if self.whole is None:
            return self._step
        return self.whole.step

    @step.setter
    def step(self, step: int) -> None:
        self._step = step

    def travel_of(self, label: str) -> Travel | None:
        """Return what times the operations with this label, if anything does."""
        travel = (self.whole or self).travel
        if travel is not None and label in travel.labels:
            return travel
        return None

    def part(self, rows: Sequence[Sequence[int]], fast: bool = False) -> World:
        """Return a world with only the ranks in this rank's row. It shares counters, clock and step with this one.

        Collective. Equal rows return the same world again.

        Args:
            rows: Groups of ranks of equal size. Together they contain each rank once.
            fast: Whether messages within a row take no time on a virtual clock.

        Raises:
            ValueError: this kind of world has no subgroups.
        """
        name = repr(rows)
        if name not in self.parts:
            self.parts[name] = self._make_part(rows)
            self.parts[name].whole = self
            self.parts[name]._in_whole = next(row for row in rows if self.rank in row)
        made = self.parts[name]
        made.fast = fast
        # These are set at each call, since the owner may have replaced them.
        made.ledger = self.ledger
        made.clock = self.clock
        return made

    def site(self, size: int) -> World:
        """Return the part with this rank's site, where every ``size`` consecutive ranks form one. Collective."""
        return self.part([list(range(first, first + size)) for first in range(0, self.size, size)], fast=True)

    def counterparts(self, size: int) -> World:
        """Return the part with the ranks that have this rank's place in each site. Collective."""
        return self.part([list(range(place, self.size, size)) for place in range(size)])

    def _count_crossing(self, sent: Mapping[int, int]) -> None:
        """Count those of the bytes for each rank that leave this machine."""
        members = self._in_whole or range(self.size)
        per_machine = (self.whole or self).per_machine
        machine = members[self.rank] // per_machine
        self.ledger.crossing += sum(nbytes for j, nbytes in sent.items() if members[j] // per_machine != machine)

    def _count_in_ring(self, label: str, nbytes: int, overhead: bool, latencies: int = 1) -> None:
        """Count a collective in which each rank sends to the next."""
        self.ledger.count(label, nbytes, overhead, latencies)
        self._count_crossing({(self.rank + 1) % self.size: nbytes})

    def _make_part(self, rows: Sequence[Sequence[int]]) -> World:
        raise RefusalError(f"{type(self).__name__}: sites need a fixed number of ranks; use topology=Complete()")

    @property
    def link(self) -> Link | None:
        """Link speed of the virtual clock; ``None`` without a clock."""
        if self.clock is None:
            return None
        return self.clock.link

    def _all_reduce_seconds(self, nbytes: int) -> float:
        """Return the virtual duration of an all-reduce; 0 without a clock, as in the next two methods."""
        if self.clock is None:
            return 0.0
        return self.clock.link.all_reduce(nbytes, self.size)

    def _all_gather_seconds(self, nbytes: int) -> float:
        if self.clock is None:
            return 0.0
        return self.clock.link.all_gather(nbytes, self.size)

    def _exchange_seconds(self, sent_bytes: int, receive: Mapping[int, int]) -> float:
        if self.clock is None:
            return 0.0
        return self.clock.link.exchange(max(sent_bytes, sum(receive.values())))

    @property
    def lost(self) -> list[int]:
        """The ranks that are lost, as far as this rank knows."""
        lost = set(range(self.size)) - set(self.present)
        if self.links is not None:
            lost |= self.links.lost
        return sorted(lost)

    @property
    def now(self) -> float:
        """Seconds on the clock by which rounds are timed."""
        return time.monotonic()

    @property
    def contributes(self) -> bool:
        """Whether this rank contributes to the current round."""
        return self.weights is None or self.rank in self.weights

    def set_contributors(self, ranks: Sequence[int]) -> None:
        """Set the ranks that contribute to the current round, with equal weights. The others send zeros."""
        self.present = list(ranks)
        if len(self.present) == self.size:
            self.weights = None
        else:
            self.weights = {j: 1.0 / len(self.present) for j in self.present}

    def begin_round(self, label: str) -> Pending:
        """Agree with the other ranks on the contributors of a round, see :attr:`leave_out`. Result: the contributors.

        All reductions and :meth:`all_gather` are over these contributors until :meth:`end_round`. A rank that comes too late
        does not contribute; it gets the results of the others.

        Raises:
            ValueError: rounds of this world wait for all ranks.
        """
        raise RefusalError(f"{type(self).__name__}: rounds wait for all ranks; create it with leave_out=1")

    def end_round(self) -> None:
        """Let all ranks contribute again."""
        if self.leave_out is not None:
            self.set_contributors(range(self.size))

    @abstractmethod
    def all_reduce(self, tensor: Tensor, label: str, *, overhead: bool = False) -> Pending:
        """Sum ``tensor`` over all ranks, in place. Result: the tensor, bitwise equal on all ranks."""

    @abstractmethod
    def all_reduce_max(self, tensor: Tensor, label: str) -> Pending:
        """Compute the maximum of ``tensor`` over all ranks, in place, for flags. Result: the tensor.

        Counts as overhead. It takes no time on a virtual clock, because a few bytes can be sent with larger messages.
        """

    @abstractmethod
    def all_gather(self, payload: Tensor, label: str) -> Pending:
        """Gather ``payload`` from all ranks (1-D, equal sizes). Result: shape (size, len(payload))."""

    def all_gather_into(self, out: Tensor, payload: Tensor, label: str) -> Comm[None]:
        """Fill a vector with the payloads of all ranks, and drop what does not fit. ``payload`` may be its own part of it."""
        shares = yield self.all_gather(payload, label)
        out.copy_(shares.view(-1)[: len(out)])

    def broadcast(self, tensor: Tensor, label: str) -> Pending:
        """Give all ranks of a site the ``tensor`` of its first, in place. Counts as overhead."""
        raise NotImplementedError(f"{type(self).__name__} has no sites")

    def gather_messages(
        self, payload: Tensor, label: str, boxes: Callable[[Mapping[int, int]], Mapping[int, Tensor]]
    ) -> Pending:
        """:meth:`all_gather` for bytes that are read row by row. Result: a sequence with the payload of each rank.

        Args:
            payload: It may be its own row, so it must not change afterwards.
            label: Name in counters and errors.
            boxes: Returns receive buffers for ``{rank: length}``, as in :meth:`exchange`, if this world can use any.
        """
        return self.all_gather(payload, label)

    @abstractmethod
    def exchange(
        self,
        send: Mapping[int, Tensor],
        receive: Mapping[int, int],
        label: str,
        boxes: Mapping[int, Tensor] | None = None,
    ) -> Pending:
        """Send a 1-D ``uint8`` tensor to each rank in ``send`` and receive one from each rank in ``receive``, ``{rank: length}``.

        Result: ``{source: payload}``. ``boxes`` are optional receive buffers, by source; they hold the payloads until
        the caller passes them again. If ranks may be lost (:attr:`links`), ``send`` and ``receive`` must have the same
        ranks, and the result has no entry for ranks with a failed link.
        """

    def run(self, comm: Comm[T]) -> T:
        """Run a communication coroutine of this rank to its end and return its result."""
        return run(comm)

"""Simulated communication between many ranks in one process, with a virtual clock."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeVar

import torch
from torch import Tensor
from typing_extensions import override

from lightning_dopt.comm.leave_out import bytes_sent, make_leave_out
from lightning_dopt.comm.ledger import all_gather_bytes, all_reduce_bytes, flag_bytes
from lightning_dopt.comm.link import Link, LinkClock, one_per_rank, slowest
from lightning_dopt.comm.links import REST, Links, OnLostPeer, check_links, make_links
from lightning_dopt.comm.world import Comm, Pending, SyncError, World
from lightning_dopt.errors import RefusalError

T = TypeVar("T")


@dataclass
class _Operation:
    """The k-th operation of all ranks: their inputs and the shared result."""

    kind: str
    label: str
    inputs: dict[int, Any] = field(default_factory=dict)
    posted: dict[int, float] = field(default_factory=dict)
    seconds: dict[int, float] = field(default_factory=dict)
    waited: int = 0
    """Ranks that have their result."""
    result: Any = None


class _SimulatedPending(Pending):
    def __init__(
        self,
        world: SimulatedWorld,
        index: int,
        finish: Callable[[_Operation], Any],
        seconds: float,
        sources: Iterable[int] | None,
    ) -> None:
        self.world = world
        self.index = index
        self.finish = finish
        self.seconds = seconds
        self.sources: list[int] | None = None
        if sources is not None:
            self.sources = [world.rank, *sources]
        self.operation = world.network.operations[index]
        self.label = self.operation.label

    @override
    def wait(self) -> Any:
        world = self.world
        operation = self.operation
        if len(operation.inputs) < world.size:
            self._refuse_missing()
        result = self.finish(operation)
        if world.clock is not None:
            # An exchange waits for its sources only.
            posted = operation.posted
            waited_for = [j for j in self.sources or posted if j in posted]
            seconds = self.seconds
            if not world.network.equal_links:
                seconds = max(operation.seconds[j] for j in waited_for)
            world.clock.wait(max(posted[j] for j in waited_for) + seconds)
            travel = world.travel_of(self.label)
            if travel is not None:
                travel.modelled += seconds
        operation.waited += 1
        if operation.waited == len(operation.inputs):
            del world.network.operations[self.index]
        return result

    def _refuse_missing(self) -> None:
        """Raise ``SyncError`` unless all ranks that have not started the operation have failed and may be missing."""
        world = self.world
        operation = self.operation
        missing = sorted(set(range(world.size)) - set(operation.inputs))
        unexpected = set(missing)
        if world.links is not None and world.links.continues:
            unexpected -= world.network.failed
        if unexpected:
            raise SyncError(
                f"rank {world.rank}, step {world.step}, sync '{self.label}': "
                f"rank(s) {', '.join(map(str, missing))} did not take part in this {operation.kind}"
            )


class SimulatedWorld(World):
    """Communication of one simulated rank. Create all ranks with :meth:`SimulatedWorld.create` and run them with :func:`lockstep`.

    Sums are computed in ascending order of the ranks, so that results are reproducible.
    """

    has_parts = True
    can_block = False

    def __init__(
        self, network: _Network, rank: int, size: int, clock: LinkClock | None, links: Links | None = None
    ) -> None:
        super().__init__(rank, size, clock, links)
        self.network = network
        self._count = 0

    @classmethod
    def create(
        cls,
        size: int,
        link: Link | Sequence[Link] | None = None,
        on_lost_peer: OnLostPeer = "end",
        patience: float | None = None,
        rest: int = REST,
        leave_out: int = 0,
    ) -> list[SimulatedWorld]:
        """Create ``size`` connected ranks, with a virtual clock if ``link`` is given.

        If links have different speeds, one per rank, the slower end determines the time of a transfer.

        The other arguments are those of :class:`ProcessGroupWorld`, with ``patience`` in virtual seconds.

        Raises:
            ValueError: an argument out of range, or ``patience`` or ``leave_out`` without ``link``.
        """
        check_links(cls.__name__, on_lost_peer, patience, rest)
        if link is None and (patience is not None or leave_out):
            option = f"leave_out={leave_out!r}" if leave_out else f"patience={patience!r}"
            raise RefusalError(f"{cls.__name__}({option}): needs virtual time; set link=Link(...)")
        links = one_per_rank(cls.__name__, link, size)
        if links is None:
            network = _Network(common=None, equal_links=True)
        else:
            network = _Network(common=slowest(links), equal_links=len(set(map(repr, links))) == 1)
        # With leave_out, patience is the time of a round and pauses no link.
        link_patience = None if leave_out else patience
        worlds = []
        for rank in range(size):
            clock = None
            if links is not None:
                clock = LinkClock(links[rank])
            world = cls(
                network, rank, size, clock, make_links(rank, size, on_lost_peer, link_patience, rest, cls.__name__)
            )
            world.leave_out = make_leave_out(cls.__name__, leave_out, patience, size, on_lost_peer)
            worlds.append(world)
        return worlds

    @property
    @override
    def link(self) -> Link | None:
        """See :attr:`World.link`; the slowest link, so that all ranks make the same choices."""
        return self.network.common

    @override
    def _make_part(self, rows: Sequence[Sequence[int]]) -> SimulatedWorld:
        row = next(row for row in rows if self.rank in row)
        network = self.network.parts.setdefault(tuple(row), _Network(self.network.common, self.network.equal_links))
        return SimulatedWorld(network, row.index(self.rank), len(row), self.clock)

    def fail(self) -> None:
        """Let this rank fail: it takes part in no further operation. With ``on_lost_peer="continue"`` others do not wait for it."""
        self.network.failed.add(self.rank)

    def _start(
        self,
        kind: str,
        label: str,
        item: Any,
        finish: Callable[[_Operation], Any],
        seconds: float,
        sources: Iterable[int] | None = None,
    ) -> Pending:
        if self.fast:
            seconds = 0.0
        index = self._count
        self._count += 1
        operation = self.network.operations.setdefault(index, _Operation(kind, label))
        if (operation.kind, operation.label) != (kind, label):
            raise SyncError(
                f"rank {self.rank}, step {self.step}: started {kind} for sync '{label}', but others started "
                f"{operation.kind} for sync '{operation.label}'"
            )
        operation.inputs[self.rank] = item
        if self.clock is not None:
            operation.posted[self.rank] = self.clock.now if self.fast else self.clock.post(seconds) - seconds
            operation.seconds[self.rank] = seconds
        return _SimulatedPending(self, index, finish, seconds, sources)

    @property
    @override
    def now(self) -> float:
        """See :attr:`World.now`; virtual seconds."""
        if self.clock is None:
            return 0.0
        return self.clock.now

    @override
    def begin_round(self, label: str) -> Pending:
        """See :meth:`World.begin_round`; agreement takes no virtual time."""
        timing = self.leave_out
        clock = self.clock
        if timing is None or clock is None:
            return super().begin_round(label)

        def finish(operation: _Operation) -> list[int]:
            if operation.result is None:
                operation.result = _ended(operation.inputs, timing.ranks)
            ranks, end, seconds = operation.result
            if self.rank in ranks:
                clock.wait(end)
            timing.end_round(clock.now, seconds, self.rank in ranks)
            self.set_contributors(ranks)
            return list(ranks)

        until = None
        if timing.began is not None:
            until = timing.wait_until(clock.now)
        return self._start("round", label, _RankArrival(clock.now, timing.began, until, timing.absent), finish, 0.0, [])

    @property
    def _sources(self) -> list[int] | None:
        """The ranks that a collective waits for; ``None``: all."""
        if self.leave_out is None or self.weights is None:
            return None
        return self.present

    def _reduce_bytes(self, tensor: Tensor) -> int:
        if self._sources is None:
            return all_reduce_bytes(tensor.nbytes, self.size)
        return bytes_sent(tensor, self.present, self.rank, self.size)

    def _reduce(
        self, tensor: Tensor, label: str, kind: str, combine: Callable[[list[Tensor]], Tensor], seconds: float
    ) -> Pending:
        def finish(operation: _Operation) -> Tensor:
            self.present = self._sources or sorted(operation.inputs)
            if operation.result is None:
                # Once, by the first rank that waits: each rank then overwrites its input with the result.
                operation.result = combine([operation.inputs[j].clone() for j in self.present])
            return tensor.copy_(operation.result)

        return self._start(kind, label, tensor, finish, seconds, self._sources)

    @override
    def all_reduce(self, tensor: Tensor, label: str, *, overhead: bool = False) -> Pending:
        nbytes = self._reduce_bytes(tensor)
        self._count_in_ring(label, nbytes, overhead)
        seconds = self._all_reduce_seconds(tensor.nbytes)
        return self._reduce(tensor, label, "all_reduce", lambda ts: torch.stack(ts).sum(0), seconds)

    @override
    def all_reduce_max(self, tensor: Tensor, label: str) -> Pending:
        if self._sources is None:
            self.ledger.sent(label, 0, flag_bytes(tensor.nbytes, self.size))
        else:
            self.ledger.sent(label, 0, self._reduce_bytes(tensor))
        return self._reduce(tensor, label, "all_reduce_max", lambda ts: torch.stack(ts).amax(0), 0.0)

    @override
    def broadcast(self, tensor: Tensor, label: str) -> Pending:
        is_last = self.rank == self.size - 1
        self._count_in_ring(label, 0 if is_last else tensor.nbytes, overhead=True)
        return self._reduce(tensor, label, "broadcast", lambda ts: ts[0], 0.0)

    @override
    def all_gather(self, payload: Tensor, label: str) -> Pending:
        nbytes = 0
        if self.contributes:
            nbytes = all_gather_bytes(payload.nbytes, self.size)
        self._count_in_ring(label, nbytes, overhead=False)
        seconds = self._all_gather_seconds(payload.nbytes)

        def finish(operation: _Operation) -> Tensor:
            if self._sources is None:
                self.present = sorted(operation.inputs)
            if operation.result is None:
                operation.result = torch.stack([operation.inputs[j] for j in sorted(operation.inputs)])
            return operation.result

        return self._start("all_gather", label, payload, finish, seconds, self._sources)

    @override
    def exchange(
        self,
        send: Mapping[int, Tensor],
        receive: Mapping[int, int],
        label: str,
        boxes: Mapping[int, Tensor] | None = None,
    ) -> Pending:
        nbytes = sum(t.nbytes for t in send.values())
        self.ledger.sent(label, nbytes)
        self._count_crossing({j: t.nbytes for j, t in send.items()})
        seconds = self._exchange_seconds(nbytes, receive)
        links = self.links
        step = self.step
        flags = {}
        if links is not None:
            flags = {j: links.flag(j, step) for j in send}

        def finish(operation: _Operation) -> dict[int, Tensor]:
            # The messages are copied, since a rank may reuse its buffers once it has its own result.
            if operation.result is None:
                operation.result = {j: _copied_once(sent) for j, (sent, _) in operation.inputs.items()}
            got = {}
            for j, length in sorted(receive.items()):
                if j not in operation.inputs:
                    assert links is not None
                    links.lose(j, step, "it did not take part")
                    self.ledger.skip(label, 1)
                    continue
                box = operation.result[j].get(self.rank)
                if box is None or box.numel() != length:
                    what = "nothing" if box is None else f"{box.numel()} bytes"
                    raise SyncError(
                        f"rank {self.rank}, sync '{label}': expected {length} bytes of rank {j}, got {what}"
                    )
                got[j] = box
                if links is not None and self.clock is not None and j in flags:
                    waited = operation.posted[j] + seconds - self.clock.now
                    _, their_flags = operation.inputs[j]
                    links.record_exchange(j, self.step, flags[j], their_flags.get(self.rank, 0), waited)
            return got

        return self._start("exchange", label, (dict(send), flags), finish, seconds, receive)

    @override
    def run(self, comm: Comm[T]) -> T:
        """Run a communication coroutine that does not have to wait for other ranks.

        Raises:
            SyncError: it has to wait; run the coroutines of all ranks with :func:`lockstep`.
        """
        return lockstep([comm])[0]


def _copied_once(sent: Mapping[int, Tensor]) -> dict[int, Tensor]:
    """Copy the messages of a rank. Receivers only read them, so those of one message share its copy."""
    different = {id(message): message for message in sent.values()}
    copies = {key: message.clone() for key, message in different.items()}
    return {receiver: copies[id(message)] for receiver, message in sent.items()}


class _RankArrival(NamedTuple):
    """A rank at the end of a round that may leave out late ranks."""

    time: float
    round_began: float | None
    waits_until: float | None
    was_absent: bool
    """Whether the previous round has ended without it."""


def _ended(arrivals: Mapping[int, _RankArrival], missing: int) -> tuple[list[int], float, float]:
    """End a round as real ranks do.

    Args:
        arrivals: The arrival of each rank.
        missing: Number of ranks that the round leaves out at most.

    Returns:
        The contributors, the end of the round, and its duration.
    """
    order = sorted(arrivals, key=lambda rank: (arrivals[rank].time, rank))
    last = arrivals[order[-1]]
    # The last rank that the round needs decides how long to wait for the others.
    decider = arrivals[order[-1 - missing]]
    if decider.round_began is None or decider.waits_until is None:
        return sorted(order), last.time, 0.0
    end = decider.time
    # Ranks that have missed the previous round are not waited for.
    if not all(arrivals[rank].was_absent for rank in order[-missing:]):
        end = min(last.time, decider.waits_until)
    contributors = sorted(rank for rank in order if arrivals[rank].time <= end)
    return contributors, end, end - decider.round_began


class _Network:
    def __init__(self, common: Link | None, equal_links: bool) -> None:
        self.common = common
        self.equal_links = equal_links
        self.operations: dict[int, _Operation] = {}
        self.failed: set[int] = set()
        self.parts: dict[tuple[int, ...], _Network] = {}


def lockstep(comms: Sequence[Comm[T]]) -> list[T]:
    """Run the communication coroutines of all ranks together and return their results.

    Raises:
        SyncError: ranks start different operations.
    """
    results: dict[int, T] = {}
    # The first pass only starts the coroutines.
    waiting: dict[int, Pending | None] = dict.fromkeys(range(len(comms)))
    while waiting:
        # All ranks have started their operations before the first one waits for a result.
        for pending in waiting.values():
            if pending is not None:
                pending.pass_on()
        for i, pending in list(waiting.items()):
            try:
                if pending is None:
                    waiting[i] = next(comms[i])
                else:
                    waiting[i] = comms[i].send(pending.wait())
            except StopIteration as stop:
                results[i] = stop.value
                del waiting[i]
    return [results[i] for i in range(len(comms))]

"""Moves the messages of a channel between the ranks, and checks those that arrive."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from torch import Tensor

from lightning_dopt.comm.world import Comm, Pending, World
from lightning_dopt.compress.base import Rounds
from lightning_dopt.compress.packing import Packing
from lightning_dopt.compress.rounded_sum import rounded_sum
from lightning_dopt.engine.flight import BufferPool
from lightning_dopt.engine.received import Inspection
from lightning_dopt.topology.base import Topology


class Transfers:
    """Sums, gathers and swaps the bytes of one channel.

    Args:
        world: The ranks.
        topology: Who is connected to whom.
        label: Name in the ledger and in errors.
        inspection: Checks what arrives.
        buffers: Memory for what arrives.
    """

    hold: Callable[[Mapping[int, Tensor], Mapping[int, int]], Pending] | None = None
    """Takes the place of ``World.exchange`` if messages wait for a :class:`~.convoy.Convoy`."""
    sums_in: World | None = None
    """The ranks of this machine, if each has only a term of what the machine adds to a :meth:`sum`."""

    def __init__(
        self, world: World, topology: Topology, label: str, inspection: Inspection, buffers: BufferPool
    ) -> None:
        self.world = world
        self.topology = topology
        self.label = label
        self.inspection = inspection
        self.buffers = buffers

    def sum(self, part: Tensor, rounded: bool = False) -> Comm[Tensor]:
        """The sum over all ranks, in place unless it is :func:`rounded <rounded_sum>`."""
        if self.sums_in is not None:
            yield self.sums_in.all_reduce(part, f"{self.label}/site")
        if self.world.size == 1:
            return part
        if rounded and len(part):
            total = yield from rounded_sum(part, self.world.size, self.world.rank, self.swap)
        else:
            total = yield self.world.all_reduce(part, self.label)
        self.inspection.check_sum(total)
        return total

    def sum_rounds(self, rounds: Rounds, rounded: bool = False) -> Comm[tuple[Tensor, Tensor]]:
        """Sum each tensor that a linear codec yields. Returns this rank's contribution and the mean."""
        try:
            part = next(rounds)
            while True:
                part = rounds.send((yield from self.sum(part, rounded)))
        except StopIteration as stop:
            return stop.value

    def gather(self, payload: Tensor, packing: Packing | None) -> Comm[dict[int, Tensor]]:
        """The messages of all ranks."""
        # A checksum belongs to the step of the send, and a delayed message is checked in a later step.
        step = self.world.step
        if self.hold is not None:
            other = 1 - self.world.rank
            received = yield from self.swap({other: payload}, {other: len(payload)}, payload)
            received[self.world.rank] = payload
        else:
            rows = yield self.world.gather_messages(
                self.inspection.add_checksum(payload, step), self.label, self.buffers.boxes
            )
            contributors = self.world.weights
            received = {j: row for j, row in enumerate(rows) if contributors is None or j in contributors}
            received = self.inspection.open(received, step)
        self.inspection.check(received, dict.fromkeys(received, packing), step)
        return received

    def from_neighbors(
        self, send: Mapping[int, Tensor], nbytes: int, round_: int, packing: Packing | None
    ) -> Comm[dict[int, Tensor]]:
        """Send to neighbors, and receive a message of ``nbytes`` from each neighbor of this round with an open link."""
        world = self.world
        sources = self.topology.neighbors(world.size, world.rank, round_)
        connected = self.open(sources)
        received = yield from self.swap(send, dict.fromkeys(connected, nbytes))
        self.inspection.check(received, dict.fromkeys(received, packing), world.step)
        world.ledger.skip(self.label, len(sources) - len(connected))
        return received

    def receivers(self, round_: int) -> list[int]:
        """The ranks that this one sends to in a round."""
        return self.open(self.topology.receivers(self.world.size, self.world.rank, round_))

    def open(self, ranks: list[int]) -> list[int]:
        """Return the ranks to which links are neither lost nor resting; both ends of a link give the same answer."""
        links = self.world.links
        if links is None:
            return ranks
        return links.open(ranks, self.world.step)

    def swap(
        self, send: Mapping[int, Tensor], receive: Mapping[int, int], own: Tensor | None = None
    ) -> Comm[dict[int, Tensor]]:
        """Exchange bytes with other ranks, into memory that the next exchange uses again. See :meth:`Pending.unite` for ``own``."""
        step = self.world.step
        inspection = self.inspection
        # One message may go to several ranks, which then share one copy.
        with_checksums = {id(t): inspection.add_checksum(t, step) for t in send.values()}
        send = {j: with_checksums[id(t)] for j, t in send.items()}
        lengths = {j: nbytes + inspection.nbytes for j, nbytes in receive.items()}
        if self.hold is not None:
            pending = self.hold(send, lengths)
        else:
            pending = self.world.exchange(send, lengths, self.label, self.buffers.boxes(lengths))
        if own is not None:
            pending.unite(own)
        return inspection.open((yield pending), step)

    def swap_checked(
        self,
        send: Mapping[int, Tensor],
        receive: Mapping[int, int],
        packings: Mapping[int, Packing | None],
        own: Tensor | None,
    ) -> Comm[dict[int, Tensor]]:
        """:meth:`swap`, with the layout of each message that arrives."""
        step = self.world.step
        received = yield from self.swap(send, receive, own)
        self.inspection.check(received, packings, step)
        return received

"""The channel of one lane: its codec, the state between messages, and the choice of the transport."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property

from torch import Tensor

from lightning_dopt.comm.ledger import all_reduce_bytes
from lightning_dopt.comm.world import Comm, World
from lightning_dopt.compress import rounded_sum
from lightning_dopt.compress.lowrank import only_for_sums
from lightning_dopt.compress.memory import ErrorFeedback, as_compressor
from lightning_dopt.engine.channel_state import ChannelState, Tensors
from lightning_dopt.engine.encoder import Encoder
from lightning_dopt.engine.exchange import MessageExchange
from lightning_dopt.engine.flight import BufferPool, Flight
from lightning_dopt.engine.received import Inspection
from lightning_dopt.engine.side_stream import SideStream
from lightning_dopt.engine.storage import Storage
from lightning_dopt.engine.transfers import Transfers
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import Lane
from lightning_dopt.plan import Sync
from lightning_dopt.sync.transport import TwoPhase, Way, busiest, choose, is_plain, sums


class Channel:
    """Carries the messages of one lane of one sync.

    Args:
        sync: What to do.
        lane: Layout of the messages.
        world: The ranks.
        seed: Seed of this channel's random codecs, the same on all ranks.
        label: Name in the ledger and in errors.
        share: Part of the sync's elements that are in this lane.
        checksum: Whether messages end with a checksum, see :class:`~lightning_dopt.Plan`.
        shared_memory: Whether this channel gets the state of the codec's memory from another channel, and creates none.
    """

    balances_own = False
    """Whether the own messages are those for control variates: their mean is the result, once that is complete."""
    exchange_class: type[MessageExchange] = MessageExchange

    by_neighbor: bool = False
    """Whether the memory keeps copies for each neighbor."""

    fast_hops: int = 0
    """How many of the first :attr:`hops`, and of the last, stay inside a site."""

    averages_in: World | None = None
    """The ranks of this machine, if they have different messages and the channel carries their mean."""

    memory_start = 0
    """The element of the lane at which this rank's memory begins, if it keeps only a share."""

    phase: int | None = None
    """Index of the compressor, if a correction decides when it changes; else it follows from the rounds."""

    def __init__(
        self,
        sync: Sync,
        lane: Lane,
        world: World,
        seed: int,
        label: str,
        share: float = 1.0,
        checksum: bool = False,
        *,
        shared_memory: bool = False,
    ) -> None:
        self.sync = sync
        self.lane = lane
        self.world = world
        self.seed = seed
        self.label = label
        self.encoder = Encoder(sync.codec, lane, world, label, share)
        buffers = BufferPool(lane, every_step=sync.when.period == 1)
        inspection = Inspection(world, label, seed, checksum)
        self.transfers = Transfers(world, sync.topology, label, inspection, buffers)
        _, self.memory = as_compressor(sync.codec)
        self.linked = may_lose_links(sync, world)
        """Whether links may be lost or paused."""
        start = lane.live.detach().to(lane.message_dtype)
        # On the meta device its state takes no memory. _set_transport allocates it if two phases are chosen.
        self.two_phase = TwoPhase(
            sync.codec,
            self.encoder.parts(),
            self.encoder.shapes,
            start.to("meta"),
            world.size,
            world.rank,
            inspection.nbytes,
            sync.combine.results,
        )
        """Computes the mean, if messages travel in two phases."""
        memory_state: Tensors = {}
        if self.memory is not None and not (self.by_neighbor or shared_memory):
            memory_state = self.memory.state(start)
        self.state = ChannelState(
            device=lane.live.device,
            memory=memory_state,
            combine=sync.combine.state(start, sync.topology, world.size, world.rank),
            relay=self.two_phase.state,
            by_neighbor=self.by_neighbor,
        )
        self.exchanges = sync.combine.exchanges(sync.topology, world.size)
        self.side = SideStream(lane.live.device, shared=True) if sync.apply.overlaps else None
        """Packs and unpacks messages while training continues."""
        self._set_transport(*self._choose_transport())
        if any(piece.codec.rounds_sums for piece in self.encoder.packing.pieces):
            has_all_ranks = self.sums and world.leave_out is None and not sync.apply.overlaps
            if not (has_all_ranks and self.encoder.compressor.rounds_sums and type(self.memory) is ErrorFeedback):
                raise only_for_sums(sync.codec)

    # ------------------------------------------------------------------ how messages travel

    def _set_transport(self, transport: Way, reason: str) -> None:
        self.transport = transport
        self.reason = reason
        self.state.two_phase = transport == "two_phase"
        phases = self.two_phase
        if not self.state.two_phase or phases.relay is None:
            return
        if any(tensor.is_meta for tensor in phases.state.values()):
            own_chunk = self.lane.live[phases.mine.first : phases.mine.last].detach().to(self.lane.message_dtype)
            phases.state.update(phases.relay.state(own_chunk))

    def _choose_transport(self) -> tuple[Way, str]:
        """How messages travel, and why; see :func:`~lightning_dopt.sync.transport.choose`."""
        sync = self.sync
        n = self.world.size
        if self.linked or not sync.topology.is_mean(n):
            return "neighbors", "the topology is sparse, or links may fail"
        dense = self.lane.numel * self.lane.message_dtype.itemsize
        sent = busiest(self.two_phase, self.nbytes)
        return choose(sync.transport, sync.codec, sync.combine, n, dense, sent, self.world.link)

    def costs(self) -> tuple[int, int]:
        """Bytes that the busiest rank sends for one lossy message over all ranks, and for an all-reduce of the same tensors."""
        if self.encoder.exact or not self.sync.combine.linear or self.transport not in ("all_gather", "two_phase"):
            return 0, 0
        dense = self.lane.numel * self.lane.message_dtype.itemsize
        return busiest(self.two_phase, self.encoder.nbytes)[self.transport], all_reduce_bytes(dense, self.world.size)

    def resize(self) -> None:
        """Choose again how messages travel: the number of ranks has changed.

        Chunks belong to a fixed number, so messages are summed or gathered.
        """
        if self.sync.transport != "auto":
            self._set_transport(*self._choose_transport())
        elif sums(self.sync.codec, self.sync.combine):
            self._set_transport("all_reduce", "members change")
        else:
            self._set_transport("all_gather", "members change")

    @property
    def sums(self) -> bool:
        """Whether messages are summed on the way (all-reduce) instead of being exchanged one by one."""
        return self.transport == "all_reduce"

    @property
    def nbytes(self) -> int:
        """Length of the next message, with its checksum."""
        return self.encoder.nbytes + self.transfers.inspection.nbytes

    @property
    def checksum(self) -> bool:
        """Whether messages end with a checksum."""
        return self.transfers.inspection.checksum

    @property
    def buffers(self) -> BufferPool:
        """Memory that messages use one after the other."""
        return self.transfers.buffers

    @property
    def hops(self) -> int:
        """How many times a rank waits for others until it has the result of a round."""
        hops_per_exchange = 1
        if self.transport == "two_phase":
            hops_per_exchange = 2
        elif self.transport == "all_reduce":
            hops_per_exchange = max((piece.codec.sums_per_message for piece in self.encoder.packing.pieces), default=1)
            if self.encoder.compressor.rounds_sums:
                hops_per_exchange *= rounded_sum.hops(self.world.size)
        return self.exchanges * hops_per_exchange

    @property
    def slow_hops(self) -> int:
        """How many of the :attr:`hops` cross the links between sites."""
        return self.hops - 2 * self.fast_hops

    # ------------------------------------------------------------------ memory

    def set_storage(self, storage: Storage) -> None:
        """Move the codec's memory to the place and the dtype that ``storage`` chooses."""
        if self.memory is not None:
            # Only residuals may be rounded. A shift must stay equal to the sum that other ranks keep of it.
            self.state.set_storage(storage, narrow=self.memory.accumulates)

    @cached_property
    def overwrites(self) -> bool:
        """Whether the result of an exchange can take the place of its message, so that a round needs one vector."""
        combine = self.sync.combine
        if not (is_plain(combine) and combine.in_place):
            return False
        if self.memory is not None:
            return not self.memory.rereads
        # An exact payload is a view of the message, and is read while the result is written.
        return not self.encoder.exact

    @cached_property
    def sends_serially(self) -> bool:
        """Whether a bucket of gradients is sent only when the one before is complete, so that one memory at a time is fetched."""
        state = self.state
        if not state.working_dtypes or self.sync.what.slot != "gradients" or self.sync.apply.overlaps:
            return False
        is_offloaded = any(tensor.device != state.device for tensor in state.memory.values())
        return self.sums or is_offloaded

    # ------------------------------------------------------------------ one round

    def at(self, round_: int) -> Channel:
        """The channel that carries the messages of this round: itself, unless the compressor changes with the rounds."""
        return self

    def launch(self, message: Tensor, step: int, round_: int, need_own: bool = False) -> Flight:
        """Send ``message`` (this channel may overwrite it); ``round_`` counts the rounds of the sync from 0."""
        wire = RoundWire(self, step, round_ * self.exchanges, need_own)
        if self.averages_in is None:
            comm = self.sync.combine.communicate(wire, message, self.state.combine)
        else:
            comm = self._send_mean(self.averages_in, wire, message)
        flight = Flight(comm, step, self.side)
        flight.hops = self.hops
        # The own message exists only once it is encoded.
        if need_own or not self.sends_serially:
            flight.start()
        flight.own = wire.own
        flight.buffers = wire.buffers
        flight.terms = wire.terms
        return flight

    def _send_mean(self, inside: World, wire: RoundWire, message: Tensor) -> Comm[Tensor]:
        yield inside.all_reduce(message, f"{self.label}/site")
        return (yield from self.sync.combine.communicate(wire, message.div_(inside.size), self.state.combine))

    @property
    def begins_inside(self) -> bool:
        """Whether a message takes a hop inside its site before it leaves."""
        return self.fast_hops > 0 or self.averages_in is not None

    def is_inside(self, hop: int) -> bool:
        """Return whether a hop, counted from 0, stays inside the site and comes before one that leaves it."""
        return hop == 0 and self.begins_inside

    def mix(self, message: Tensor, wire: RoundWire, exchange: int) -> Comm[Tensor]:
        """Return the coroutine of one exchange; see :meth:`Wire.mix`."""
        if self.encoder.exact and self.memory is None and self.sums:
            return self._plain_mean(message, wire)
        return self.exchange_class(self, wire, message, exchange).run()

    def _plain_mean(self, message: Tensor, wire: RoundWire) -> Comm[Tensor]:
        """Average exact messages by one all-reduce, in place."""
        if wire.need_own:
            wire.own = message.clone()
        world = self.world
        if world.size == 1:
            return message
        if world.weights is not None and world.rank not in world.weights:
            # A late rank adds nothing, but gets the sum.
            message.zero_()
        total = yield from self.transfers.sum(message)
        return total.mul_(1.0 / len(world.present))

    # ------------------------------------------------------------------ state

    def join(self) -> None:
        """Let the current stream wait for the one that packs messages, before it touches the same tensors."""
        if self.side is not None:
            self.side.join()

    def keep(self) -> None:
        """Copy what the codec, its memory and the combine hold, for :meth:`undo`."""
        # The side stream may still be writing the memory.
        self.join()
        self.state.keep()

    def undo(self) -> None:
        """Return to what :meth:`keep` copied; without a copy do nothing."""
        # The side stream may still be writing the memory.
        self.join()
        self.state.undo()

    def memories(self) -> list[tuple[int, Tensor]]:
        """Return the vectors of the codec's memory, each after the element of the lane at which it begins."""
        self.join()
        starts = {"memory": self.memory_start, "relay": self.two_phase.mine.first}
        return [(start, tensor) for kind, start in starts.items() for tensor in self.state.with_copies(kind)]

    def tensors(self) -> Tensors:
        """The state of the codec, its memory and the combine, for a checkpoint."""
        tensors = self.state.tensors()
        if self.encoder.allocation is not None:
            tensors["budget.choice"] = self.encoder.allocation.tensor()
        return tensors

    def load(self, tensors: Tensors) -> None:
        """Continue from saved state.

        Raises:
            ValueError: the state is from a run in which links could fail or rest, or the other way round.
        """
        for full_name, saved in tensors.items():
            kind, _, name = full_name.partition(".")
            if kind == "budget":
                self.encoder.load(saved)
                continue
            if kind == "memory":
                self._check_neighbor_copies(name)
            self.state.load(kind, name, saved)

    def _check_neighbor_copies(self, name: str) -> None:
        """Refuse a saved tensor of the memory if only one of the two runs keeps a copy for each neighbor."""
        if self.memory is None or not self.memory.neighbor_copies:
            return
        saved_by_neighbor = name not in self.memory.keys
        if saved_by_neighbor != self.state.by_neighbor:
            raise RefusalError(
                f"sync '{self.label}': the checkpoint's copies of neighbors are from a run with another on_lost_peer or "
                "patience; resume with the same"
            )


class RoundWire:
    """A combine's view of the channel during one round; see :class:`~lightning_dopt.combine.Wire`."""

    def __init__(self, channel: Channel, step: int, round_: int, need_own: bool) -> None:
        self.size = channel.world.size
        self.rank = channel.world.rank
        self.topology = channel.sync.topology
        self.step = step
        self.round = round_
        self.need_own = need_own
        self.own: Tensor | None = None
        """This rank's message as its receivers decode it. An exchange sets it if ``need_own`` is true."""
        self.buffers: list[Tensor] = []
        """The tensors that this round has taken from the channel's pool."""
        self.terms: list[tuple[float, Tensor]] = []
        """See :class:`Flight`."""
        self._channel = channel

    def mix(self, value: Tensor, exchange: int = 0) -> Comm[Tensor]:
        """Mix a value with those of the other ranks, through the channel's codec."""
        return (yield from self._channel.mix(value, self, exchange))

    def swap(self, send: Mapping[int, Tensor], receive: Mapping[int, int]) -> Comm[dict[int, Tensor]]:
        """Exchange bytes with other ranks, without the codec."""
        if self.size == 1:
            return {}
        return (yield from self._channel.transfers.swap(send, receive))


def may_lose_links(sync: Sync, world: World) -> bool:
    """Whether links to neighbors may be lost or rest, so that messages go from neighbor to neighbor only."""
    return world.links is not None and not (sync.when.at_end and sync.topology.is_mean(world.size))

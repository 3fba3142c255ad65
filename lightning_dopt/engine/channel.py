"""One exchange of messages for one lane of one sync: encode, send, receive, decode, combine."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property, partial

import torch
from torch import Tensor

from lightning_dopt._utils.random import key
from lightning_dopt.combine.base import WeightedSum
from lightning_dopt.comm.ledger import all_reduce_bytes
from lightning_dopt.comm.world import Comm, Pending, World
from lightning_dopt.compress.memory import Memory, as_compressor
from lightning_dopt.engine.channel_state import ChannelState, Tensors
from lightning_dopt.engine.encoder import Encoder
from lightning_dopt.engine.flight import Buffers, Flight
from lightning_dopt.engine.received import Inspection
from lightning_dopt.engine.side_stream import SideStream
from lightning_dopt.engine.storage import PART, Storage, parts
from lightning_dopt.engine.transfers import Transfers
from lightning_dopt.engine.weighted import absorbed, weighted, weighted_in_place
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

    by_neighbor: bool = False
    """Whether the memory keeps copies for each neighbor."""

    fast_hops: int = 0
    """How many of the first :attr:`hops`, and of the last, stay inside a site."""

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
        self.sync, self.lane, self.world, self.seed, self.label = sync, lane, world, seed, label
        self.encoder = Encoder(sync.codec, lane, world, label, share)
        buffers = Buffers(lane, sync.when.period == 1)
        self.transfers = Transfers(world, sync.topology, label, Inspection(world, label, seed, checksum), buffers)
        self.memory = as_compressor(sync.codec)[1]
        self.linked = may_lose_links(sync, world)
        start, encoder, seal = lane.live.detach().to(lane.message_dtype), self.encoder, self.transfers.inspection.nbytes
        self.two_phase = TwoPhase(
            sync.codec,
            encoder.parts(),
            encoder.shapes,
            start.to("meta"),  # no memory, unless two phases are chosen
            world.size,
            world.rank,
            seal,
            sync.combine.results,
        )
        """Both legs of a mean, if messages travel in two phases."""
        self.state = ChannelState(
            device=lane.live.device,
            memory=self.memory.state(start)
            if self.memory is not None and not (self.by_neighbor or shared_memory)
            else {},
            combine=sync.combine.state(start, sync.topology, world.size, world.rank),
            relay=self.two_phase.state,
            by_neighbor=self.by_neighbor,
        )
        self.exchanges = sync.combine.exchanges(sync.topology, world.size)
        self.side = SideStream(lane.live.device) if sync.apply.overlaps else None
        """Packs and unpacks messages while training continues."""
        self._set_transport(*self._chosen())

    # ------------------------------------------------------------------ how messages travel

    def _set_transport(self, transport: Way, reason: str) -> None:
        self.transport, self.reason = transport, reason
        self.state.two_phase = transport == "two_phase"
        legs = self.two_phase
        if self.state.two_phase and legs.relay is not None and any(t.is_meta for t in legs.state.values()):
            like = self.lane.live[legs.mine.first : legs.mine.last].detach().to(self.lane.message_dtype)
            legs.state.update(legs.relay.state(like))  # other transports need none

    def _chosen(self) -> tuple[Way, str]:
        """How messages travel, and why; see :func:`~lightning_dopt.sync.transport.choose`."""
        sync, n = self.sync, self.world.size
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
        if self.sync.transport == "auto":
            linear = sums(self.sync.codec, self.sync.combine)
            self._set_transport("all_reduce" if linear else "all_gather", "members change")
        else:
            self._set_transport(*self._chosen())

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
    def buffers(self) -> Buffers:
        """Memory that messages use one after the other."""
        return self.transfers.buffers

    @property
    def hops(self) -> int:
        """How many times a rank waits for others until it has the result of a round."""
        legs = 1
        if self.transport == "two_phase":
            legs = 2
        elif self.transport == "all_reduce":
            legs = max((piece.codec.sums_per_message for piece in self.encoder.packing.pieces), default=1)
        return self.exchanges * legs

    @property
    def slow_hops(self) -> int:
        """How many of the :attr:`hops` cross the links between sites."""
        return self.hops - 2 * self.fast_hops

    # ------------------------------------------------------------------ memory

    def stow(self, storage: Storage) -> None:
        """Keep the codec's memory as ``storage`` says. Only residuals are narrowed: shifts must stay equal to others' sums."""
        if self.memory is not None:
            self.state.stow(storage, self.memory.accumulates)

    @cached_property
    def overwrites(self) -> bool:
        """Whether the result of an exchange can take the place of its message, so that a round needs one vector."""
        combine = self.sync.combine
        if not (is_plain(combine) and combine.in_place):
            return False
        return not self.encoder.exact if self.memory is None else not self.memory.rereads

    @cached_property
    def waits_its_turn(self) -> bool:
        """Whether a bucket of gradients is sent only when the one before is complete, so that one memory at a time is fetched."""
        stowed = self.state.works_in and self.sync.what.slot == "gradients" and not self.sync.apply.overlaps
        return bool(stowed) and (self.sums or any(t.device != self.state.device for t in self.state.memory.values()))

    def _loaded(self, message: Tensor, wire: RoundWire) -> Tensor:
        """Add the memory to a message. A residual that is kept elsewhere passes through the message, in parts."""
        memory, state = self.memory, self.state
        assert memory is not None
        if not (state.works_in and memory.accumulates and self.overwrites):
            wire.memory = state.fetch()
            return memory.load_packed(message, wire.memory, self.encoder.packing)
        (name,) = memory.keys
        for part, kept in parts(message, state.memory[name]):
            part.copy_(memory.load(part, {name: kept.to(part.device, part.dtype)}))
        wire.memory = {name: message}
        return message

    def _sent(self, wire: RoundWire) -> None:
        """Return an offloaded residual to its storage, once this rank's message has been subtracted from it."""
        if self.state.works_in and self.memory is not None and self.memory.accumulates and wire.memory is not None:
            self.state.put_back(wire.memory)
            wire.memory = {}

    def _room(self, message: Tensor, wire: RoundWire) -> Tensor:
        """A vector for the result of an exchange, with any content; the message must have been encoded."""
        return message if self.overwrites else self.buffers.take(wire.buffers)

    def _room_for_own(self, message: Tensor, value: Tensor, wire: RoundWire) -> Tensor:
        """A vector for this rank's decoded message, with any content."""
        return message if self.overwrites and not wire.need_own and value is not message else torch.empty_like(value)

    # ------------------------------------------------------------------ one round

    def at(self, round_: int) -> Channel:
        """The channel that carries the messages of this round: itself, unless the compressor changes with the rounds."""
        return self

    def launch(self, message: Tensor, step: int, round_: int, need_own: bool = False) -> Flight:
        """Send ``message`` (this channel may overwrite it); ``round_`` counts the rounds of the sync from 0."""
        wire = RoundWire(self, step, round_ * self.exchanges, need_own)
        flight = Flight(self.sync.combine.communicate(wire, message, self.state.combine), step, self.side)
        flight.hops = self.hops
        if need_own or not self.waits_its_turn:  # the own message exists only once it is encoded
            flight.start()
        flight.own, flight.buffers = wire.own, wire.buffers
        return flight

    def mix(self, message: Tensor, wire: RoundWire, exchange: int) -> Comm[Tensor]:
        """One exchange: load the memory, encode, exchange, decode, combine; see :meth:`Wire.mix`."""
        if self.encoder.exact and self.memory is None and self.sums:
            if wire.need_own:
                wire.own = message.clone()  # the sum overwrites the message
            return (yield from self._plain_mean(message))
        seed = key(self.seed, wire.step) if exchange == 0 else key(key(self.seed, wire.step), exchange)
        return (yield from self._mixed(message, wire, exchange, seed))

    def _mixed(self, message: Tensor, wire: RoundWire, exchange: int, seed: int) -> Comm[Tensor]:
        """The exchange of messages that are not simply summed."""
        if not self.world.contributes:
            return (yield from self._received_only(message, wire, exchange, seed))
        takes_part = self.sync.topology.contributes(self.world.size, self.world.rank, wire.round + exchange)
        partial = self.memory is not None and self.memory.partial
        value = message
        if self.memory is not None and takes_part:  # else it is left as it is
            value = self._loaded(message, wire)
        errors = self._measure([value], wire, exchange, seed)  # all ranks take part in that
        if not takes_part:
            mixed = yield from self._exchanged(None, seed, wire, exchange, message)
            yield from self.encoder.choose(errors, mixed)
            return self._received(mixed, mixed.new_empty(0), message, wire, exchange) if partial else mixed
        own: Tensor | None
        if self.sums:
            own, mixed = yield from self._summed(message, value, seed, wire)
        elif self.transport == "two_phase" and self.world.weights is None:
            own, mixed = yield from self._relayed(message, value, seed, wire)
        else:
            spare = self.overwrites and value.data_ptr() != message.data_ptr() and value.dtype == message.dtype
            payload = self.encoder.encode(value, seed, message if spare else None)
            own = self._decoded_own(payload, message, value, seed, wire)
            self._sent(wire)
            del value  # not kept while the message travels
            mixed = yield from self._exchanged(payload, seed, wire, exchange, message)
        yield from self.encoder.choose(errors, mixed)
        if self.memory is None:
            return mixed
        assert own is not None
        return self._received(mixed, own, message, wire, exchange)

    def _received(self, mixed: Tensor, own: Tensor, message: Tensor, wire: RoundWire, exchange: int) -> Tensor:
        """Hand the mixed messages to the memory; a partial sum is not divided by the weight of its ranks."""
        assert self.memory is not None
        if self.memory.partial and self.sync.topology.partial:
            mixed.mul_(self.sync.topology.share(self.world.size, wire.round + exchange))
        fetched, wire.memory = self.state.fetch() if wire.memory is None else wire.memory, None
        result = self.memory.received(mixed, own, message, fetched)
        if self.state.works_in:
            self.state.put_back(fetched)
        return result

    def _received_only(self, message: Tensor, wire: RoundWire, exchange: int, seed: int) -> Comm[Tensor]:
        """The result of a round to which this rank does not contribute; its memory is left as it is."""
        nothing = message.zero_()  # it still takes part in every collective
        errors = self._measure([nothing], wire, exchange, seed)
        if self.sums:
            packing, size = self.encoder.packing, len(self.world.present)
            _, mixed = yield from self.transfers.sum_rounds(packing.rounds(nothing, self.state.codec, seed, size))
        else:
            payload = torch.zeros(self.encoder.nbytes, dtype=torch.uint8, device=message.device)
            mixed = yield from self._exchanged(payload, seed, wire, exchange, message)
        yield from self.encoder.choose(errors, mixed)
        return mixed

    def _measure(self, values: list[Tensor], wire: RoundWire, exchange: int, seed: int) -> Pending | Tensor | None:
        """In the first exchange of a round: begin to sum what a budget's next choice depends on."""
        return None if exchange else self.encoder.measure(values, wire.round // self.exchanges, seed)

    def _decoded_own(
        self, payload: Tensor, message: Tensor, value: Tensor, seed: int, wire: RoundWire
    ) -> Tensor | None:
        """This rank's message as receivers decode it, if it is needed; the memory takes note of it.

        A memory that only adds it to one of its tensors gets it decoded there: no vector in between, and of a sparse
        message only the elements sent are touched. It is needed for nothing else then, and the result is empty.
        """
        if self.memory is None and not wire.need_own:
            return None
        moved = self._moved(wire)
        unscaled = all(piece.scale == 1.0 for piece in self.encoder.packing.pieces)
        if moved is not None and unscaled and not wire.need_own:
            self.encoder.decode_add(payload, seed, *moved)
            return value.new_empty(0)
        own = self.encoder.decode_sum([(1.0, payload)], seed, self._room_for_own(message, value, wire))
        if wire.need_own:
            wire.own = own
        return self._note_sent(own, wire)

    def _note_sent(self, own: Tensor, wire: RoundWire) -> Tensor:
        """Hand this rank's decoded message to the memory; return it if the memory reads it again, else an empty tensor."""
        if self.memory is not None:
            assert wire.memory is not None
            self.memory.sent_packed(own, wire.memory, self.encoder.packing)
        return own if self.memory is not None and self.memory.rereads else own.new_empty(0)

    def _moved(self, wire: RoundWire) -> tuple[Tensor, float] | None:
        """Return the memory's tensor and factor if the memory only adds this rank's message to it; else ``None``."""
        memory = self.memory
        if memory is None or memory.moved is None or type(memory).sent is not Memory.sent:
            return None
        name, factor = memory.moved
        assert wire.memory is not None
        return wire.memory[name], factor

    # ------------------------------------------------------------------ the ways to travel

    def _plain_mean(self, message: Tensor) -> Comm[Tensor]:
        """The mean of exact messages, by one sum."""
        world = self.world
        if world.size == 1:
            return message
        if world.weights is not None and world.rank not in world.weights:
            message.zero_()  # a late rank adds nothing, but gets the sum
        total = yield from self.transfers.sum(message)
        return total.mul_(1.0 / len(world.present))

    def _summed(self, message: Tensor, value: Tensor, seed: int, wire: RoundWire) -> Comm[tuple[Tensor, Tensor]]:
        """The own message and the mean of all, by the sums that a linear codec asks for."""
        packing, layerwise = self.encoder.packing, self.encoder.compressor.layerwise
        if wire.need_own:
            wire.own = packing.roundtrip(value, seed, seed)
        moved, free = self._moved(wire), value is not message
        if layerwise and self.sync.apply.overlaps:
            value = value.clone()  # the codec reads it again when a memory may have loaded the next message into it
            moved = None
        out = None
        if layerwise and not self.overwrites:
            out = self.buffers.take(wire.buffers)
        elif layerwise and free:
            out = message
        rounds = packing.rounds(value, self.state.codec, seed, len(self.world.present), out, moved)
        own, mean = yield from self.transfers.sum_rounds(rounds)
        if moved is None:
            own = self._note_sent(own, wire)
        self._sent(wire)
        # A large mean is copied into the message and freed; for a small one the copy costs more than it frees.
        large = self.overwrites and mean is not message and mean.numel() > PART // 4
        return own, message.copy_(mean.view(-1)) if large else mean

    def _relayed(
        self, message: Tensor, value: Tensor, seed: int, wire: RoundWire
    ) -> Comm[tuple[Tensor | None, Tensor]]:
        """The own message, if it is needed, and the mean of all in two phases."""
        payloads, own = self.two_phase.encode(value, seed), None
        if self.memory is not None or wire.need_own:
            own = self._decoded_chunks(payloads, message, value, seed, wire)
            self._sent(wire)
        out = self._room(message, wire)
        mixed = yield from self.two_phase.communicate(
            payloads, seed, self.sync.combine, self.transfers.swap_checked, out
        )
        return own, mixed

    def _decoded_chunks(
        self, payloads: list[Tensor], message: Tensor, value: Tensor, seed: int, wire: RoundWire
    ) -> Tensor:
        """:meth:`_decoded_own` for the first of two phases."""
        moved, chunks = self._moved(wire), self.two_phase.chunks
        unscaled = all(piece.scale == 1.0 for chunk in chunks if chunk.packing for piece in chunk.packing.pieces)
        if moved is not None and unscaled and not wire.need_own:
            for j, (chunk, payload) in enumerate(zip(chunks, payloads, strict=True)):
                if chunk.nbytes:
                    chunk.decode_add(payload, moved[0][chunk.first : chunk.last], moved[1], key(seed, 2 * j))
            return value.new_empty(0)
        own = self.two_phase.decode(payloads, seed, self._room_for_own(message, value, wire))
        if wire.need_own:
            wire.own = own
        return self._note_sent(own, wire)

    def _exchanged(
        self, payload: Tensor | None, seed: int, wire: RoundWire, exchange: int, message: Tensor
    ) -> Comm[Tensor]:
        """Exchange messages one by one, and combine them with the weights of the topology."""
        world, topology, round_ = self.world, self.sync.topology, wire.round + exchange
        if world.size == 1:
            assert payload is not None
            got = {0: payload}
        elif payload is not None and self.transport in ("all_gather", "two_phase"):  # one phase, if a chunk has no rank
            got = yield from self.transfers.gather(payload, self.encoder.checked)
        else:
            send = {} if payload is None else dict.fromkeys(self.transfers.receivers(round_), payload)
            got = yield from self.transfers.from_neighbors(send, self.encoder.nbytes, round_, self.encoder.checked)
            if payload is not None:
                got[world.rank] = payload
        weights = world.weights or topology.row(world.size, world.rank, round_)
        if self.linked:
            weights = absorbed(weights, got, world.rank)
        if self.encoder.exact and self.memory is None and self.sync.combine.linear:  # nothing to decode
            if is_plain(self.sync.combine) and self.sync.combine.in_place and message.numel() > PART:
                return weighted_in_place(got, weights, message)
            return weighted(got, weights, self.buffers.take(wire.buffers))
        out = self._room(message, wire)
        senders = [j for j in sorted(got) if j in weights]  # one order of additions keeps ranks bitwise equal
        payloads, relative = [(weights[j], got[j]) for j in senders], self.memory is not None and self.memory.relative
        if self.sync.combine.by_coefficient:
            self.encoder.packing.combine(self.sync.combine, payloads, out, seed)
        elif type(self.sync.combine).__call__ is WeightedSum.__call__ and not relative:
            self.encoder.decode_sum(payloads, seed, out)
        else:
            self.sync.combine(
                [(weights[j], partial(self._decode, got[j], seed, message)) for j in senders], out.zero_()
            )
        return out

    def _decode(self, payload: Tensor, seed: int, message: Tensor, out: Tensor, weight: float) -> None:
        """Add ``weight`` times a received value to ``out``; some memories complete it by this rank's own ``message``."""
        if self.memory is None or not self.memory.relative:
            self.encoder.decode_add(payload, seed, out, weight)
            return
        decoded = torch.zeros_like(out)
        self.encoder.decode_add(payload, seed, decoded, 1.0)
        out.add_(self.memory.unwrap(decoded, message), alpha=weight)

    # ------------------------------------------------------------------ state

    def join(self) -> None:
        """Let the current stream wait for the one that packs messages, before it touches the same tensors."""
        if self.side is not None:
            self.side.join()

    def keep(self) -> None:
        """Copy what the codec, its memory and the combine hold, for :meth:`undo`."""
        self.join()  # the side stream may still be writing the memory
        self.state.keep()

    def undo(self) -> None:
        """Return to what :meth:`keep` copied; without a copy do nothing."""
        self.join()  # the side stream may still be writing the memory
        self.state.undo()

    def tensors(self) -> Tensors:
        """The state of the codec, its memory and the combine, for a checkpoint."""
        allocation = self.encoder.allocation
        return self.state.tensors() | ({"budget.choice": allocation.tensor()} if allocation is not None else {})

    def load(self, tensors: Tensors) -> None:
        """Continue from saved state.

        Raises:
            ValueError: the state is from a run in which links could fail or rest, or the other way round.
        """
        for name, saved in tensors.items():
            kind, _, tensor = name.partition(".")
            if kind == "budget":
                self.encoder.load(saved)
                continue
            memory = self.memory if kind == "memory" else None
            if memory is not None and memory.neighbor_copies and self.state.by_neighbor == (tensor in memory.keys):
                raise RefusalError(
                    f"sync '{self.label}': the checkpoint's copies of neighbors are from a run with another on_lost_peer or "
                    "patience; resume with the same"
                )
            self.state.load(kind, tensor, saved)


class RoundWire:
    """A combine's view of the channel during one round; see :class:`~lightning_dopt.combine.Wire`."""

    def __init__(self, channel: Channel, step: int, round_: int, need_own: bool) -> None:
        self.size, self.rank, self.topology = channel.world.size, channel.world.rank, channel.sync.topology
        self.step, self.round, self.need_own = step, round_, need_own
        self.own: Tensor | None = None
        self.memory: Tensors | None = None
        """The state of the codec's memory during an exchange, see :meth:`ChannelState.fetch`."""
        self.buffers: list[Tensor] = []
        self._channel = channel

    def mix(self, value: Tensor, exchange: int = 0) -> Comm[Tensor]:
        """See :meth:`Wire.mix`."""
        return (yield from self._channel.mix(value, self, exchange))

    def swap(self, send: Mapping[int, Tensor], receive: Mapping[int, int]) -> Comm[dict[int, Tensor]]:
        """See :meth:`Wire.swap`."""
        if self.size == 1:
            return {}
        return (yield from self._channel.transfers.swap(send, receive))


def may_lose_links(sync: Sync, world: World) -> bool:
    """Whether links to neighbors may be lost or rest, so that messages go from neighbor to neighbor only."""
    return world.links is not None and not (sync.when.at_end and sync.topology.is_mean(world.size))

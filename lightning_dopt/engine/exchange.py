"""One exchange of messages: add the error memory, encode, transfer, decode, and combine."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from lightning_dopt._utils.random import key
from lightning_dopt.combine.base import WeightedSum
from lightning_dopt.comm.world import Comm, Pending
from lightning_dopt.compress.memory import Memory
from lightning_dopt.engine.channel_state import Tensors
from lightning_dopt.engine.storage import PART, parts
from lightning_dopt.engine.weighted import absorbed, weighted, weighted_in_place
from lightning_dopt.sync.transport import is_plain

if TYPE_CHECKING:
    from lightning_dopt.engine.channel import Channel, RoundWire


class MessageExchange:
    """Mixes one message with those of the other ranks. With error feedback, for example::

        value    = message + residual
        payload  = encode(value)
        own      = decode(payload)
        residual = value - own
        mixed    = sum(weight[j] * decode(payload of rank j))

    The methods use these names. Each of the vectors is as large as the lane, so they share memory wherever the codec allows it.

    Args:
        channel: Has the codec, its state and the transport.
        wire: The round that the exchange belongs to.
        message: What this rank sends. It may be overwritten.
        index: The number of the exchange within its round, from 0.
    """

    def __init__(self, channel: Channel, wire: RoundWire, message: Tensor, index: int) -> None:
        self.channel = channel
        self.wire = wire
        self.message = message
        self.index = index
        self.sync = channel.sync
        self.world = channel.world
        self.encoder = channel.encoder
        self.memory = channel.memory
        self.state = channel.state
        self.round = wire.round + index
        """The round of the topology, which advances with each exchange."""
        self.seed = key(channel.seed, wire.step)
        if index > 0:
            self.seed = key(self.seed, index)
        self._fetched: Tensors | None = None
        """The tensors of the memory while this exchange uses them; see :meth:`ChannelState.fetch`."""

    def run(self) -> Comm[Tensor]:
        """Run the exchange, and return its result."""
        world = self.world
        if not world.contributes:
            return (yield from self._run_left_out())
        if not self.sync.topology.contributes(world.size, world.rank, self.round):
            return (yield from self._run_not_sampled())

        value = self.message
        if self.memory is not None:
            value = self._add_memory(self.memory)
        errors = self._measure_errors([value])

        own: Tensor | None
        transport = self.channel.transport
        if transport == "all_reduce":
            own, mixed = yield from self._by_all_reduce(value)
        elif transport == "two_phase" and world.weights is None:
            own, mixed = yield from self._in_two_phases(value)
        else:
            payload = self._encode(value)
            own = self._decode_own(payload, value)
            self._store_residual()
            # Free the vector while the payload travels.
            del value
            mixed = self._combine((yield from self._transfer(payload)))

        yield from self.encoder.choose(errors, mixed)
        if self.memory is None:
            return mixed
        assert own is not None
        return self._note_received(self.memory, mixed, own)

    def _run_left_out(self) -> Comm[Tensor]:
        """Receive the result of a round that has ended without this rank. The memory stays as it is."""
        # The rank still has to take part in every collective.
        zeros = self.message.zero_()
        errors = self._measure_errors([zeros])
        if self.channel.sums:
            rounds = self.encoder.packing.rounds(zeros, self.state.codec, self.seed, len(self.world.present))
            _, mixed = yield from self.channel.transfers.sum_rounds(rounds)
        else:
            payload = torch.zeros(self.encoder.nbytes, dtype=torch.uint8, device=zeros.device)
            mixed = self._combine((yield from self._transfer(payload)))
        yield from self.encoder.choose(errors, mixed)
        return mixed

    def _run_not_sampled(self) -> Comm[Tensor]:
        """Receive the result of a round in which the topology lets only other ranks send."""
        # The errors are summed by an all-reduce, which needs all ranks.
        errors = self._measure_errors([self.message])
        mixed = self._combine((yield from self._transfer(None)))
        yield from self.encoder.choose(errors, mixed)
        if self.memory is not None and self.memory.partial:
            return self._note_received(self.memory, mixed, own=mixed.new_empty(0))
        return mixed

    def _measure_errors(self, values: list[Tensor]) -> Pending | Tensor | None:
        """Start to sum the compression errors from which a codec with a budget chooses its next compressors, once a round."""
        if self.index > 0:
            return None
        return self.encoder.measure(values, self.wire.round // self.channel.exchanges, self.seed)

    # ------------------------------------------------------------------ the codec's memory

    def _add_memory(self, memory: Memory) -> Tensor:
        """Return the value to encode, such as the message plus the residual."""
        message = self.message
        needs_copy_of_residual = self.state.working_dtypes and memory.accumulates
        if not (needs_copy_of_residual and self.channel.overwrites):
            self._fetched = self.state.fetch()
            return memory.load_packed(message, self._fetched, self.encoder.packing)
        # The residual is offloaded or narrow. Add it in parts, and let the message serve as its working copy.
        (name,) = memory.keys
        for part, residual in parts(message, self.state.memory[name]):
            part.copy_(memory.load(part, {name: residual.to(part.device, part.dtype)}))
        self._fetched = {name: message}
        return message

    def _direct_update(self) -> tuple[Tensor, float] | None:
        """Return ``(tensor, factor)`` if all that the memory does with the own message is ``tensor += factor * own``.

        The payload can then be decoded straight into that tensor. That saves a vector, and a sparse payload touches only the
        elements that were sent.
        """
        memory = self.memory
        if memory is None or memory.moved is None or type(memory).sent is not Memory.sent:
            return None
        name, factor = memory.moved
        assert self._fetched is not None
        return self._fetched[name], factor

    def _note_sent(self, own: Tensor) -> Tensor:
        """Update the memory with the own message. Return that if the memory reads it again, and otherwise an empty tensor."""
        if self.memory is not None:
            assert self._fetched is not None
            self.memory.sent_packed(own, self._fetched, self.encoder.packing)
            if self.memory.rereads:
                return own
        return own.new_empty(0)

    def _store_residual(self) -> None:
        """Store an offloaded or narrow residual as soon as it is final, which frees its working copy."""
        if self.memory is None or self._fetched is None:
            return
        if self.state.working_dtypes and self.memory.accumulates:
            self.state.put_back(self._fetched)
            self._fetched = {}

    def _note_received(self, memory: Memory, mixed: Tensor, own: Tensor) -> Tensor:
        """Update the memory with the mixed messages, and return the result of the exchange."""
        topology = self.sync.topology
        if memory.partial and topology.partial:
            # Such a memory needs the senders' part of the mean over all ranks, not the mean over the senders.
            mixed.mul_(topology.share(self.world.size, self.round))
        if self._fetched is None:
            self._fetched = self.state.fetch()
        result = memory.received(mixed, own, self.message, self._fetched)
        if self.state.working_dtypes:
            self.state.put_back(self._fetched)
        return result

    # ------------------------------------------------------------------ vectors to write into

    def _result_buffer(self) -> Tensor:
        """Return an uninitialized vector for the result. It may be the message, so encode that first."""
        if self.channel.overwrites:
            return self.message
        return self.channel.buffers.take(self.wire.buffers)

    def _own_buffer(self, value: Tensor) -> Tensor:
        """Return an uninitialized vector for the own decoded message."""
        if self.channel.overwrites and not self.wire.need_own and value is not self.message:
            return self.message
        return torch.empty_like(value)

    # ------------------------------------------------------------------ all-reduce

    def _by_all_reduce(self, value: Tensor) -> Comm[tuple[Tensor, Tensor]]:
        """Return the own message and the mean of all, by the sums that a linear codec asks for."""
        channel = self.channel
        message = self.message
        packing = self.encoder.packing
        if self.wire.need_own:
            self.wire.own = packing.roundtrip(value, self.seed, self.seed)
        direct_update = self._direct_update()
        out = None
        if self.encoder.compressor.layerwise:
            message_is_free = value is not message
            if self.sync.apply.overlaps:
                # The codec reads the value again after a sum. By then the memory may have loaded the next message into it.
                value = value.clone()
                direct_update = None
            if not channel.overwrites:
                out = channel.buffers.take(self.wire.buffers)
            elif message_is_free:
                out = message

        rounds = packing.rounds(value, self.state.codec, self.seed, len(self.world.present), out, direct_update)
        own, mean = yield from channel.transfers.sum_rounds(rounds, self.encoder.compressor.rounds_sums)
        if direct_update is None:
            own = self._note_sent(own)
        self._store_residual()
        # A large mean is copied into the message and freed. For a small one, the copy costs more than it frees.
        if channel.overwrites and mean is not message and mean.numel() > PART // 4:
            return own, message.copy_(mean.view(-1))
        return own, mean

    # ------------------------------------------------------------------ two phases

    def _in_two_phases(self, value: Tensor) -> Comm[tuple[Tensor | None, Tensor]]:
        """Return the own message if it is needed, and the mean of all; see :class:`TwoPhase`."""
        two_phase = self.channel.two_phase
        payloads = two_phase.encode(value, self.seed)
        own = None
        if self.memory is not None or self.wire.need_own:
            own = self._decode_own_chunks(payloads, value)
            self._store_residual()
        swap = self.channel.transfers.swap_checked
        # The control variates of slow_link add up to zero only if the own messages add up to the result.
        bearer = self.wire.own if self.channel.balances_own else None
        mixed = yield from two_phase.communicate(
            payloads, self.seed, self.sync.combine, swap, self._result_buffer(), bearer
        )
        return own, mixed

    def _decode_own_chunks(self, payloads: list[Tensor], value: Tensor) -> Tensor:
        """Do what :meth:`_decode_own` does, for the payloads of the first phase."""
        two_phase = self.channel.two_phase
        direct_update = self._direct_update()
        if direct_update is not None and two_phase.is_unscaled and not self.wire.need_own:
            two_phase.decode_add(payloads, self.seed, *direct_update)
            return value.new_empty(0)
        own = two_phase.decode(payloads, self.seed, self._own_buffer(value))
        if self.wire.need_own:
            self.wire.own = own
        return self._note_sent(own)

    # ------------------------------------------------------------------ whole payloads, to all ranks or to neighbors

    def _encode(self, value: Tensor) -> Tensor:
        """Return the payload. The message serves as scratch memory if it is not read again."""
        message = self.message
        if self.channel.overwrites and value.data_ptr() != message.data_ptr() and value.dtype == message.dtype:
            return self.encoder.encode(value, self.seed, message)
        return self.encoder.encode(value, self.seed)

    def _decode_own(self, payload: Tensor, value: Tensor) -> Tensor | None:
        """Decode the own payload as its receivers do, for the memory and the wire.

        Returns:
            ``None`` if neither needs it, and otherwise the same as :meth:`_note_sent`.
        """
        need_own = self.wire.need_own
        if self.memory is None and not need_own:
            return None
        direct_update = self._direct_update()
        is_unscaled = all(piece.scale == 1.0 for piece in self.encoder.packing.pieces)
        if direct_update is not None and is_unscaled and not need_own:
            self.encoder.decode_add(payload, self.seed, *direct_update)
            return value.new_empty(0)
        own = self.encoder.decode_sum([(1.0, payload)], self.seed, self._own_buffer(value))
        if need_own:
            self.wire.own = own
        return self._note_sent(own)

    def _transfer(self, payload: Tensor | None) -> Comm[dict[int, Tensor]]:
        """Send the payload if there is one, and return all payloads by rank, with the own one."""
        transfers = self.channel.transfers
        encoder = self.encoder
        if self.world.size == 1:
            assert payload is not None
            return {0: payload}
        if payload is None:
            return (yield from transfers.from_neighbors({}, encoder.nbytes, self.round, encoder.checked))
        # Two phases need every rank to average a chunk. In a round without some ranks, the payloads are gathered instead.
        if self.channel.transport in ("all_gather", "two_phase"):
            return (yield from transfers.gather(payload, encoder.checked))
        send = dict.fromkeys(transfers.receivers(self.round), payload)
        payloads = yield from transfers.from_neighbors(send, encoder.nbytes, self.round, encoder.checked)
        payloads[self.world.rank] = payload
        return payloads

    def _weights(self, payloads: Mapping[int, Tensor]) -> Mapping[int, float]:
        """Return the weight of each sender. This rank takes over those of payloads that have not arrived."""
        world = self.world
        weights = world.weights or self.sync.topology.row(world.size, world.rank, self.round)
        if self.channel.linked:
            return absorbed(weights, payloads, world.rank)
        return weights

    def _combine(self, payloads: Mapping[int, Tensor]) -> Tensor:
        """Decode the payloads, and combine them with the weights of the topology."""
        combine = self.sync.combine
        weights = self._weights(payloads)
        needs_no_decoding = self.encoder.exact and self.memory is None and combine.linear
        if needs_no_decoding:
            if is_plain(combine) and combine.in_place and self.message.numel() > PART:
                return weighted_in_place(payloads, weights, self.message)
            return weighted(payloads, weights, self.channel.buffers.take(self.wire.buffers))

        out = self._result_buffer()
        # All ranks add in the same order, which keeps their results equal to the last bit.
        terms = [(weights[j], payloads[j]) for j in sorted(payloads) if j in weights]
        is_relative = self.memory is not None and self.memory.relative
        if combine.by_coefficient:
            self.encoder.packing.combine(combine, terms, out, self.seed)
        elif type(combine).__call__ is WeightedSum.__call__ and not is_relative:
            self.encoder.decode_sum(terms, self.seed, out)
        else:
            decoders = [(weight, partial(self._decode_add, payload)) for weight, payload in terms]
            combine(decoders, out.zero_())
        return out

    def _decode_add(self, payload: Tensor, out: Tensor, weight: float) -> None:
        """Add ``weight`` times a decoded payload to ``out``. A relative memory first completes it with this rank's message."""
        if self.memory is None or not self.memory.relative:
            self.encoder.decode_add(payload, self.seed, out, weight)
            return
        decoded = torch.zeros_like(out)
        self.encoder.decode_add(payload, self.seed, decoded, 1.0)
        out.add_(self.memory.unwrap(decoded, self.message), alpha=weight)

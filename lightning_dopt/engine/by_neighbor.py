"""Channels with a memory that keeps copies for each neighbor, because the graph changes or links may fail."""

from __future__ import annotations

import torch
from torch import Tensor
from typing_extensions import override

from lightning_dopt.comm.world import Comm, World
from lightning_dopt.engine.channel import Channel, may_lose_links
from lightning_dopt.engine.exchange import MessageExchange
from lightning_dopt.plan import Sync


def needs_copies(sync: Sync, world: World) -> bool:
    """Whether :class:`NeighborChannel` must carry the messages of a sync."""
    changing = may_lose_links(sync, world) or sync.topology.period(world.size) != 1
    return sync.codec.neighbor_copies and changing


class _NeighborExchange(MessageExchange):
    """Sends differences to a public copy of the own value, one copy for each neighbor; see :class:`Difference`.

    A copy is brought up to date when both ranks exchange messages.
    ``x + gamma (sum_j W[i, j] xh_{j -> i} - sum_k W[k, i] xh_{i -> k})`` keeps the mean for every doubly stochastic ``W``.
    Where links may fail or rest ``W[i, k]`` replaces ``W[k, i]``, which keeps it for every reversible ``W``, and the
    sums are over the messages that arrived.
    """

    @override
    def run(self) -> Comm[Tensor]:
        assert self.memory is not None
        world = self.world
        encoder = self.encoder
        message = self.message
        transfers = self.channel.transfers
        topology = self.sync.topology

        receivers = transfers.receivers(self.round)
        errors = self._measure_errors([message - self._public_copy("to", k) for k in receivers])
        payloads = {}
        for k in receivers:
            own_copy = self._public_copy("to", k)
            payloads[k] = encoder.encode(message - own_copy, self.seed)
            encoder.decode_add(payloads[k], self.seed, own_copy, 1.0)
        received = yield from transfers.from_neighbors(payloads, encoder.nbytes, self.round, encoder.checked)

        weights = topology.row(world.size, world.rank, self.round)
        gamma = self.memory.gamma
        for j in sorted(received):
            their_copy = self._public_copy("from", j)
            encoder.decode_add(received[j], self.seed, their_copy, 1.0)
            message.add_(their_copy, alpha=gamma * weights[j])
        if self.channel.linked:
            outgoing = {k: weights[k] for k in sorted(received)}
        else:
            outgoing = {k: topology.row(world.size, k, self.round)[world.rank] for k in receivers}
        for k, weight in outgoing.items():
            message.sub_(self._public_copy("to", k), alpha=gamma * weight)
        yield from encoder.choose(errors, message)
        return message

    def _public_copy(self, direction: str, rank: int) -> Tensor:
        """Return the copy of the value that is sent ``"to"`` a rank or received ``"from"`` it. It begins as zeros."""
        copies = self.state.memory
        name = f"{direction}.{rank}"
        if name not in copies:
            copies[name] = torch.zeros_like(self.message)
        return copies[name]


class NeighborChannel(Channel):
    """A channel with a memory that keeps copies for each neighbor."""

    exchange_class = _NeighborExchange
    by_neighbor = True

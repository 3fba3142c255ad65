"""Gossip in eight bits without a copy of the weights: they are encoded where they are, and the messages are added to them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from typing_extensions import override

from lightning_dopt.combine import Mixing
from lightning_dopt.comm.world import Comm, World
from lightning_dopt.compress._wire import DEVICE_TILE
from lightning_dopt.compress.memory import Rounded
from lightning_dopt.compress.packing import Packing
from lightning_dopt.engine.channel import Channel
from lightning_dopt.engine.exchange import MessageExchange
from lightning_dopt.engine.outer_step import gather
from lightning_dopt.flat.slots import Field, Lane
from lightning_dopt.plan import Sync
from lightning_dopt.sync.apply import Blocking
from lightning_dopt.topology import Hierarchical

BLOCK = 256
"""The block of the codec. Shares and tiles consist of whole blocks, so they change no result."""


def only_adds(sync: Sync, world: World) -> bool:
    """Return whether a round between replicas is ``x += sum_j W_ij c_j - c_i``, and nothing else."""
    mixes_weights = sync.what.slot == "parameters" and sync.signal == "value" and sync.outer is None
    is_plain = sync.codec == Rounded() and sync.combine == Mixing() and sync.apply == Blocking(sync.apply.order)
    has_sites = sync.topology.site_size is not None or isinstance(sync.topology, Hierarchical)
    may_miss_ranks = sync.topology.partial or world.leave_out is not None or world.continues
    return mixes_weights and is_plain and not has_sites and not may_miss_ranks


class _Exchange(MessageExchange):
    """Leaves the payloads with their weights in the wire, since training still uses the weights that they belong to."""

    channel: RoundedChannel

    @override
    def run(self) -> Comm[Tensor]:
        if self.wire.need_own:
            # An audit reads the decoded messages.
            return (yield from super().run())
        payloads = yield from self._transfer(self.encoder.encode(self.channel.own_share(self.message), self.seed))
        weights = {self.world.rank: 0.0, **self._weights(payloads)}
        weights[self.world.rank] -= 1.0
        self.wire.terms += [(weights[j], payloads[j]) for j in sorted(payloads) if j in weights]
        return self.message.new_empty(0)


class RoundedChannel(Channel):
    """Carries a sync that :func:`only_adds`.

    Args:
        sync: What to do.
        lane: The weights.
        world: One rank of each replica.
        *others: See :class:`Channel`.
        inside: The ranks of this replica, if they divide the weights. Each then exchanges and updates one share.
    """

    exchange_class = _Exchange

    def __init__(self, sync: Sync, lane: Lane, world: World, *others: Any, inside: World | None = None) -> None:
        self.inside = inside
        devices = 1 if inside is None else inside.size
        self._length = BLOCK * max(1, -(-lane.numel // (BLOCK * devices)))
        share = self.own_share(lane.live)
        super().__init__(sync, Lane(share, [Field("share", 0, share.shape)]), world, *others)
        tiles = [tile.shape for tile in torch.split(share, DEVICE_TILE)]
        self.encoder.packing = Packing([(self.encoder.compressor, [k]) for k in range(len(tiles))], tiles)

    def own_share(self, weights: Tensor) -> Tensor:
        """Return the part of a lane that this rank exchanges."""
        return torch.split(weights, self._length)[0 if self.inside is None else self.inside.rank]

    def add(self, terms: Sequence[tuple[float, Tensor]], weights: Tensor) -> None:
        """Add the weighted payloads of a round to this rank's share of a lane."""
        share = self.own_share(weights)
        start = 0
        for piece in self.encoder.packing.pieces:
            # The terms almost cancel, so they are summed before they meet weights that may have 16 bits.
            pull = share.new_zeros(piece.shape, dtype=self.lane.message_dtype)
            for weight, payload in terms:
                piece.codec.decode_add(payload[start : start + piece.nbytes], pull, weight)
            piece.take(share).add_(pull)
            start += piece.nbytes

    def gather(self, weights: Tensor) -> Comm[None]:
        """Give all ranks of the replica all shares. That also makes them equal if unlike GPUs have rounded differently."""
        if self.inside is not None:
            yield from gather(self.inside, torch.split(weights, self._length), weights.device, self.label)

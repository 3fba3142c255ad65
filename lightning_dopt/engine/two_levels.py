"""Mixing in two levels, where links inside a site are fast and those between sites are slow.

The devices of a machine that form one replica average their gradients over NCCL. Each then codes and sends one share of
quantized or exact gradients, and of rounds like DiLoCo's. That divides the coding and the error memory, and uses all network
cards. The first device sends all other messages whole, and broadcasts what it receives. Among these are gossip other than
``fast_gossip``, low-rank and sparse gradients, and gradients with a checksum, a correction or a memory other than error
feedback. For the work of low ranks in four bits, see :mod:`~lightning_dopt.engine.shared_factors`.
"""

from __future__ import annotations

import torch
from torch import Tensor
from typing_extensions import override

from lightning_dopt.combine import Mixing, PushSum, Repeated
from lightning_dopt.comm.world import Comm, World
from lightning_dopt.compress import Identity
from lightning_dopt.compress.memory import as_compressor
from lightning_dopt.engine.channel import Channel, RoundWire
from lightning_dopt.engine.channel_state import Tensors
from lightning_dopt.engine.flight import BufferPool
from lightning_dopt.engine.storage import Storage
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import Field, Lane
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.sync.transport import is_plain
from lightning_dopt.sync.two_levels import over
from lightning_dopt.topology import Complete, Hierarchical, Sites


def over_all(sync: Sync) -> Sync:
    """Return a copy of a sync with the complete graph as its topology."""
    return over(sync, Complete())


def in_two_levels(sync: Sync, world: World) -> bool:
    """Whether messages of this sync are averaged inside sites first, and then between them."""
    if isinstance(sync.topology, Hierarchical) and not sync.topology.between.complete:
        return _mixes_shares(sync, sync.topology, world)
    size = sync.topology.site_size
    has_several_sites = size is not None and 1 < size < world.size
    is_plain_mean = sync.topology.complete and is_plain(sync.combine)
    return has_several_sites and is_plain_mean and sync.transport == "auto" and world.links is None


def _mixes_shares(sync: Sync, topology: Hierarchical, world: World) -> bool:
    """Whether the ranks of a site can divide the messages over a sparse graph between sites."""
    if topology.between.partial or not 1 < topology.local < world.size:
        return False
    compressor, _ = as_compressor(sync.codec)
    is_by_element = type(sync.combine) in (Mixing, PushSum, Repeated) and not (
        compressor.layerwise or compressor.adaptive
    )
    has_fixed_ranks = world.has_parts and world.links is None and world.leave_out is None
    return is_by_element and has_fixed_ranks and sync.signal == "value" and sync.transport == "auto"


def equal_in_site(plan: Plan, sync: Sync) -> bool:
    """Whether the ranks in each site of a sync have equal weights, because they average all gradients in every step."""
    size = sync.topology.site_size
    if size is None or plan.corrections:
        return False
    others = [other for other in plan if other.topology != sync.topology]
    return others == [Sync(what="gradients", topology=Sites(size))]


def share_of(lane: Lane, count: int) -> Lane:
    """The layout of the share of one of ``count`` ranks: one vector, all of equal length. It has no contents."""
    length = -(-lane.numel // count)
    return Lane(lane.live.new_zeros(1).expand(length), [Field("share", 0, torch.Size([length]))])


class TwoLevelChannel(Channel):
    """Takes the mean inside each site, mixes one share per rank between the sites, and gathers the shares inside.

    A message of ``p`` bytes and ``g`` ranks per site thus crosses between sites as ``g`` shares of ``p / g``.
    Codec and memory are those of the share.

    Args:
        sync: What to do.
        lane: Layout of the messages.
        world: All ranks.
        seed: See :class:`Channel`.
        label: See :class:`Channel`; what stays inside sites is counted under ``<label>/site``.
        inside: The ranks of this site.
        between: Carries this rank's share to the ranks that have the same place in other sites.
    """

    fast_hops = 1

    def __init__(
        self, sync: Sync, lane: Lane, world: World, seed: int, label: str, inside: World, between: Channel
    ) -> None:
        exact = over_all(sync)
        # Links inside a site are fast; only `between` compresses.
        exact.codec = Identity()
        if not sync.topology.complete:
            exact.combine = Mixing()
        self.inside = inside
        self.between = between
        super().__init__(exact, lane, world, seed, label)
        self._buffers = self.transfers.buffers
        self.lossy = not sync.codec.exact
        self.encoder = between.encoder
        self.memory = between.memory
        self.state = between.state
        self.transfers = between.transfers
        self._set_transport(between.transport, between.reason)
        self.overwrites = exact.combine.in_place
        self.sends_serially = False

    @override
    def mix(self, message: Tensor, wire: RoundWire, exchange: int) -> Comm[Tensor]:
        # Control variates belong to a site, so they take its message for their own.
        needs_own_share = self.between.balances_own = wire.need_own and self.balances_own
        if needs_own_share:
            wire.own = torch.empty_like(message)
        elif wire.need_own:
            if self.lossy:
                raise RefusalError(
                    f"sync '{self.label}': a component needs this rank's message, but sites send shares; use no codec"
                )
            wire.own = message.clone()
        label = f"{self.label}/site"
        length = self.between.lane.numel
        total = yield self.inside.all_reduce(message, label)
        mine = total[self.inside.rank * length :][:length]
        if self.sync.what.slot == "gradients" and len(mine) == length:
            # All buckets are in flight together, so copies of their shares would add up.
            share = mine
        else:
            # The last share may be shorter, and is padded with zeros.
            share = torch.zeros(length, dtype=message.dtype, device=message.device)
        torch.mul(mine, 1.0 / self.inside.size, out=share[: len(mine)])
        flight = self.between.launch(share, wire.step, wire.round, needs_own_share)
        mean = yield from flight.finish()
        if wire.own is not None and flight.own is not None:
            # One gather for both keeps the number of hops.
            both = yield self.inside.all_gather(torch.cat([mean, flight.own]), label)
            message.copy_(both[:, :length].flatten()[: len(message)])
            wire.own.copy_(both[:, length:].flatten()[: len(message)])
        else:
            yield from self.inside.all_gather_into(message, mean, label)
        # `mean` may be one of these buffers, so they are free only after the gather.
        self.between.buffers.give_back(flight)
        return message

    @property
    @override
    def buffers(self) -> BufferPool:
        """The pool for whole messages. That of :attr:`between` is for shares."""
        return self._buffers

    @property
    @override
    def hops(self) -> int:
        return self.between.hops + 2

    @override
    def costs(self) -> tuple[int, int]:
        """Return the costs between the sites."""
        return self.between.costs()

    @override
    def set_storage(self, storage: Storage) -> None:
        self.between.set_storage(storage)

    @override
    def keep(self) -> None:
        self.between.keep()

    @override
    def undo(self) -> None:
        self.between.undo()

    @override
    def memories(self) -> list[tuple[int, Tensor]]:
        first = self.inside.rank * self.between.lane.numel
        return [(first + start, memory) for start, memory in self.between.memories()]

    @override
    def tensors(self) -> Tensors:
        return self.between.tensors()

    @override
    def load(self, tensors: Tensors) -> None:
        self.between.load(tensors)

"""Means over all ranks in two levels, where links inside a site are fast and those between sites are slow."""

from __future__ import annotations

import copy

import torch
from torch import Tensor

from lightning_dopt.comm.world import Comm, World
from lightning_dopt.compress import Identity
from lightning_dopt.engine.channel import Channel, RoundWire
from lightning_dopt.engine.channel_state import Tensors
from lightning_dopt.engine.flight import Buffers
from lightning_dopt.engine.storage import Storage
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import Field, Lane
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.sync.transport import is_plain
from lightning_dopt.topology import Complete, Sites


def over_all(sync: Sync) -> Sync:
    """Return a copy of a sync with the complete graph as its topology."""
    same = copy.copy(sync)
    same.topology = Complete()
    return same


def in_two_levels(sync: Sync, world: World) -> bool:
    """Whether messages of this sync are averaged inside sites first, and then between them."""
    size, topology = sync.topology.site_size, sync.topology
    plain = is_plain(sync.combine) and sync.transport == "auto" and world.links is None
    return topology.complete and size is not None and 1 < size < world.size and plain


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


class SiteChannel(Channel):
    """The mean over all ranks: inside each site, then of one share per rank between sites, then the shares are gathered inside.

    A message of ``p`` bytes and ``g`` ranks per site thus crosses between sites as ``g`` shares of ``p / g``, each in a ring of its
    own. Codec and memory are those of the share.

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
        exact.codec = Identity()  # links inside a site are fast; only `between` compresses
        self.inside, self.between = inside, between
        super().__init__(exact, lane, world, seed, label)
        self._buffers = self.transfers.buffers
        self.lossy = not sync.codec.exact
        self.encoder, self.memory, self.state, self.transfers = (
            between.encoder, between.memory, between.state, between.transfers,
        )  # fmt: skip
        self._set_transport(between.transport, between.reason)
        self.overwrites, self.waits_its_turn = sync.combine.in_place, False

    def mix(self, message: Tensor, wire: RoundWire, exchange: int) -> Comm[Tensor]:
        """See :meth:`Channel.mix`."""
        if wire.need_own:
            if self.lossy:
                raise RefusalError(
                    f"sync '{self.label}': a component needs this rank's message, but sites send shares; use no codec"
                )
            wire.own = message.clone()
        label, length = f"{self.label}/site", self.between.lane.numel
        total = yield self.inside.all_reduce(message, label)
        mine = total[self.inside.rank * length :][:length]
        share = torch.zeros(length, dtype=message.dtype, device=message.device)
        torch.mul(mine, 1.0 / self.inside.size, out=share[: len(mine)])
        flight = self.between.launch(share, wire.step, wire.round)
        mean = yield from flight.finish()
        shares = yield self.inside.all_gather(mean, label)
        self.between.buffers.give_back(flight)  # only now: the gather has read `mean` from them
        return message.copy_(shares.view(-1)[: len(message)])

    @property
    def buffers(self) -> Buffers:
        """See :attr:`Channel.buffers`. They hold whole messages; those of :attr:`between` hold shares."""
        return self._buffers

    @property
    def hops(self) -> int:
        """See :attr:`Channel.hops`."""
        return self.between.hops + 2

    def costs(self) -> tuple[int, int]:
        """See :meth:`Channel.costs`; between sites."""
        return self.between.costs()

    def stow(self, storage: Storage) -> None:
        """See :meth:`Channel.stow`."""
        self.between.stow(storage)

    def keep(self) -> None:
        """See :meth:`Channel.keep`."""
        self.between.keep()

    def undo(self) -> None:
        """See :meth:`Channel.undo`."""
        self.between.undo()

    def tensors(self) -> Tensors:
        """See :meth:`Channel.tensors`."""
        return self.between.tensors()

    def load(self, tensors: Tensors) -> None:
        """See :meth:`Channel.load`."""
        self.between.load(tensors)

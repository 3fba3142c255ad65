"""Channels with a compressor that changes with the rounds; chooses the kind of channel that a sync needs."""

from __future__ import annotations

import copy
from typing import Any

from torch import Tensor

from lightning_dopt.comm.world import World
from lightning_dopt.compress.base import Compressor
from lightning_dopt.compress.memory import as_compressor
from lightning_dopt.engine.by_neighbor import NeighborChannel, needs_copies
from lightning_dopt.engine.channel import Channel
from lightning_dopt.engine.flight import Flight
from lightning_dopt.engine.sites import SiteChannel, in_two_levels, over_all, share_of
from lightning_dopt.flat.slots import Lane
from lightning_dopt.plan import Sync
from lightning_dopt.topology import Sites


def make_channel(
    sync: Sync,
    lane: Lane,
    world: World,
    seed: int,
    label: str,
    share: float = 1.0,
    checksum: bool = False,
    *,
    shared_memory: bool = False,
) -> Channel:
    """The channel for one lane of a sync; for the arguments see :class:`Channel`."""
    size, n = sync.topology.site_size, world.size
    if size is not None and size < n and not sync.topology.complete:
        inside = world.part(Sites(size).members(n), fast=True)
        return make_channel(over_all(sync), lane, inside, seed, label, share, checksum)
    if in_two_levels(sync, world):
        assert size is not None
        inside = world.part(Sites(size).members(n), fast=True)
        others = world.part(Sites(size).counterparts(n))
        between = make_channel(over_all(sync), share_of(lane, size), others, seed, label, share, checksum)
        return SiteChannel(sync, lane, world, seed, label, inside, between)
    kind: type[Channel] = NeighborChannel if needs_copies(sync, world) else Channel
    if as_compressor(sync.codec)[0].codecs:
        kind = PhasedChannel
    return kind(sync, lane, world, seed, label, share, checksum, shared_memory=shared_memory)


class PhasedChannel(Channel):
    """Has one channel for each phase. They share the state of memory, codec and combine.

    A message belongs to the channel that sent it, so one in flight when the phase changes is decoded as it was packed.
    """

    def __init__(self, sync: Sync, *others: Any, shared_memory: bool = False) -> None:
        super().__init__(sync, *others, shared_memory=True)  # the first phase creates the memory
        lane, world, seed, label, checksum = self.lane, self.world, self.seed, self.label, self.checksum
        self.compressor, _ = as_compressor(sync.codec)
        phases = [_in_phase(sync, k, codec) for k, codec in enumerate(self.compressor.codecs)]
        self.channels = [
            make_channel(phase, lane, world, seed, label, checksum=checksum, shared_memory=shared_memory or k > 0)
            for k, phase in enumerate(phases)
        ]
        first = self.channels[0].state
        for channel in [self, *self.channels]:
            channel.state.memory, channel.state.codec, channel.state.combine = first.memory, first.codec, first.combine
            channel.state.by_neighbor = first.by_neighbor
            channel.state.works_in = first.works_in
            channel.transfers.buffers = self.buffers
        self.overwrites = all(channel.overwrites for channel in self.channels)

    def at(self, round_: int) -> Channel:
        """See :meth:`Channel.at`."""
        return self.channels[self.phase if self.phase is not None else self.compressor.phase(round_)]

    def launch(self, message: Tensor, step: int, round_: int, need_own: bool = False) -> Flight:
        """See :meth:`Channel.launch`."""
        return self.at(round_).launch(message, step, round_, need_own)

    def keep(self) -> None:
        """See :meth:`Channel.keep`."""
        for channel in self.channels:
            channel.keep()

    def undo(self) -> None:
        """See :meth:`Channel.undo`."""
        for channel in self.channels:
            channel.undo()

    def tensors(self) -> dict[str, Tensor]:
        """See :meth:`Channel.tensors`."""
        found = super().tensors()
        for k, channel in enumerate(self.channels):
            if channel.state.two_phase:
                found |= {f"phase{k}.{name}": tensor for name, tensor in channel.state.relay.items()}
        return found

    def load(self, tensors: dict[str, Tensor]) -> None:
        """See :meth:`Channel.load`."""
        relays = {name: saved for name, saved in tensors.items() if name.startswith("phase")}
        super().load({name: saved for name, saved in tensors.items() if name not in relays})
        for name, saved in relays.items():
            phase, _, rest = name.partition(".")
            self.channels[int(phase.removeprefix("phase"))].state.load("relay", rest, saved)


def _in_phase(sync: Sync, k: int, codec: Compressor) -> Sync:
    """The sync with the compressor of one phase in the place of its own."""
    _, memory = as_compressor(sync.codec)
    phase = copy.copy(sync)
    phase.codec = codec if memory is None else memory.in_phase(k, codec)
    return phase

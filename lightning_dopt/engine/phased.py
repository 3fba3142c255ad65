"""Channels with a compressor that changes with the rounds; chooses the kind of channel that a sync needs."""

from __future__ import annotations

import copy
from typing import Any

from torch import Tensor
from typing_extensions import override

from lightning_dopt.comm.world import World
from lightning_dopt.compress.base import Compressor
from lightning_dopt.compress.memory import as_compressor
from lightning_dopt.engine.by_neighbor import NeighborChannel, needs_copies
from lightning_dopt.engine.channel import Channel
from lightning_dopt.engine.flight import Flight
from lightning_dopt.engine.two_levels import TwoLevelChannel, in_two_levels, over_all, share_of
from lightning_dopt.flat.slots import Lane
from lightning_dopt.plan import Sync
from lightning_dopt.sync.two_levels import between_machines
from lightning_dopt.topology import Hierarchical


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
    size = sync.topology.site_size
    n = world.size
    if size is not None and size < n and not sync.topology.complete:
        # The sync stays inside each site, where it is a mean over all ranks.
        return make_channel(over_all(sync), lane, world.site(size), seed, label, share, checksum)
    if in_two_levels(sync, world):
        among_sites = over_all(sync)
        if isinstance(sync.topology, Hierarchical):
            size = sync.topology.local
            among_sites = between_machines(sync)
        assert size is not None
        inside = world.site(size)
        others = world.counterparts(size)
        own = share_of(lane, size)
        between = make_channel(among_sites, own, others, seed, label, share, checksum, shared_memory=shared_memory)
        return TwoLevelChannel(sync, lane, world, seed, label, inside, between)
    compressor, _ = as_compressor(sync.codec)
    kind: type[Channel] = Channel
    if compressor.codecs:
        kind = PhasedChannel
    elif needs_copies(sync, world):
        kind = NeighborChannel
    return kind(sync, lane, world, seed, label, share, checksum, shared_memory=shared_memory)


class PhasedChannel(Channel):
    """Has one channel for each phase. They share the state of memory, codec and combine.

    A message belongs to the channel that sent it, so one in flight when the phase changes is decoded as it was packed.
    """

    def __init__(self, sync: Sync, *others: Any, shared_memory: bool = False) -> None:
        # The first phase creates the memory.
        super().__init__(sync, *others, shared_memory=True)
        self.compressor, _ = as_compressor(sync.codec)
        self.channels: list[Channel] = []
        for k, codec in enumerate(self.compressor.codecs):
            channel = make_channel(
                _in_phase(sync, k, codec),
                self.lane,
                self.world,
                self.seed,
                self.label,
                checksum=self.checksum,
                shared_memory=shared_memory or k > 0,
            )
            self.channels.append(channel)
        first = self.channels[0].state
        for channel in [self, *self.channels]:
            channel.state.memory = first.memory
            channel.state.codec = first.codec
            channel.state.combine = first.combine
            channel.state.by_neighbor = first.by_neighbor
            channel.state.working_dtypes = first.working_dtypes
            channel.transfers.buffers = self.buffers
        self.overwrites = all(channel.overwrites for channel in self.channels)

    @override
    def at(self, round_: int) -> Channel:
        if self.phase is not None:
            return self.channels[self.phase]
        return self.channels[self.compressor.phase(round_)]

    @override
    def launch(self, message: Tensor, step: int, round_: int, need_own: bool = False) -> Flight:
        channel = self.at(round_)
        channel.averages_in = self.averages_in
        return channel.launch(message, step, round_, need_own)

    @override
    def keep(self) -> None:
        for channel in self.channels:
            channel.keep()

    @override
    def undo(self) -> None:
        for channel in self.channels:
            channel.undo()

    @override
    def memories(self) -> list[tuple[int, Tensor]]:
        return list({id(each[1]): each for channel in self.channels for each in channel.memories()}.values())

    @override
    def tensors(self) -> dict[str, Tensor]:
        found = super().tensors()
        for k, channel in enumerate(self.channels):
            if channel.state.two_phase:
                found |= {f"phase{k}.{name}": tensor for name, tensor in channel.state.relay.items()}
        return found

    @override
    def load(self, tensors: dict[str, Tensor]) -> None:
        relays = {name: saved for name, saved in tensors.items() if name.startswith("phase")}
        super().load({name: saved for name, saved in tensors.items() if name not in relays})
        for name, saved in relays.items():
            phase, _, rest = name.partition(".")
            self.channels[int(phase.removeprefix("phase"))].state.load("relay", rest, saved)


def _in_phase(sync: Sync, k: int, codec: Compressor) -> Sync:
    """The sync with the compressor of one phase in the place of its own."""
    _, memory = as_compressor(sync.codec)
    phase = copy.copy(sync)
    if memory is None:
        phase.codec = codec
    else:
        phase.codec = memory.in_phase(k, codec)
    return phase

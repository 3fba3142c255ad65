"""The mean of all replicas, weighted as the plan's mixing preserves it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain, pairwise
from typing import TypeVar

import torch
from torch import Tensor

from lightning_dopt.comm.world import Comm, World
from lightning_dopt.compress._wire import in_tiles
from lightning_dopt.engine.equal import KnownMeans
from lightning_dopt.engine.side_stream import functions_of, has_streams
from lightning_dopt.flat.slots import FlatBuffers, Lane, buckets, real

T = TypeVar("T")

PART_BYTES = 2**24
"""Bytes that one collective of a mean sends. A timeout counts from its start, however well it progresses."""
_IN_SHARES = 2**14
"""Bytes from which the ranks of a machine divide a sum among them, so that its link carries one copy."""


class MeanReplica:
    """Takes means over all replicas.

    Args:
        world: The ranks.
        weights: The weight of each in the mean; they sum to one.
    """

    def __init__(self, world: World, weights: Sequence[float]) -> None:
        self.world = world
        self.weights = weights
        self.known: KnownMeans | None = None
        """If set, :meth:`consensus` sends only what is not known: lanes by their position, and ``"buffers"``."""
        self._last_apart: list[int] = []
        self._last_distance = torch.zeros(1)
        """The squared distance in the last :meth:`consensus`, over the lanes at these positions."""

    def mean(self, value: Tensor, label: str) -> Comm[Tensor]:
        """The mean over all replicas, in place."""
        if self.world.size == 1:
            return value
        if value.nbytes > PART_BYTES:
            for part in torch.split(value.view(-1), PART_BYTES // value.itemsize):
                part.copy_((yield from self.mean(part, label)))
                _wait_for_device(part)
            return value
        share = self.weights[self.world.rank]
        size = self.world.size
        # The plain mean is scaled once, after the sum.
        if share != 1.0 / size:
            value.mul_(share * size)
        total = yield from self._sum(value, label)
        # A rank may be lost during the sum, so this is read only now.
        present = self.world.present
        if len(present) == size:
            return total.mul_(1.0 / size)
        present_weight = sum(self.weights[j] for j in present)
        return total.mul_(1.0 / (size * present_weight))

    def _sum(self, value: Tensor, label: str) -> Comm[Tensor]:
        """Sum over all ranks, in place. Between machines with several ranks, each sends a share of its machine's sum."""
        world = self.world
        devices = world.per_machine
        has_machines = 1 < devices < world.size and world.has_parts and world.leave_out is None
        if not has_machines or value.nbytes < _IN_SHARES:
            total: Tensor = yield world.all_reduce(value, label, overhead=True)
            return total
        machine = world.site(devices)
        yield machine.all_reduce(value, f"{label}/site", overhead=True)
        shares = list(value.view(-1).tensor_split(devices))
        yield world.counterparts(devices).all_reduce(shares.pop(machine.rank), label, overhead=True)
        # A sum with zeros gathers the shares in place, and is exact.
        for share in shares:
            share.zero_()
        yield machine.all_reduce(value, f"{label}/site", overhead=True)
        return value

    def consensus(
        self,
        lanes: Sequence[Lane],
        buffers: FlatBuffers,
        label: str,
        take: Callable[[Lane, Tensor], None] | None,
        lend: bool = False,
        average: Callable[[Lane], Comm[Tensor]] | None = None,
        without: Collection[int] = (),
    ) -> Comm[tuple[Tensor, list[Tensor]]]:
        """Return the distance of the replicas from their mean, and that mean; see :meth:`Engine.consensus`.

        Args:
            lanes: The parameters.
            buffers: The module's buffers.
            label: Name in the ledger.
            take: Gets each part of a lane with its mean. These means are then not returned.
            lend: Whether a lane that is equal on all ranks is its own mean, without a copy. ``take`` does not get it.
            average: Replaces the exact mean of a part. It is called one part ahead, so that it can begin to send.
            without: Positions of lanes to leave out.
        """
        device = lanes[0].live.device
        squared_distance = torch.zeros(1, dtype=self._sum_dtype(lanes[0].live), device=device)
        own: dict[Hashable, Tensor] = {k: lane.live for k, lane in enumerate(lanes) if k not in without}
        if buffers.buffers:
            buffers.pack()
            own["buffers"] = buffers.lane.live
        known: dict[Hashable, Tensor] = {}
        if self.known is not None:
            known = yield from self.known.find(own, device)

        means = []
        for k, lane in enumerate(lanes):
            if k in without:
                continue
            is_equal = known.get(k) is lane.live
            if is_equal and lend:
                if take is None:
                    means.append(lane.live)
                continue
            parts = list(_parts(lane, whole=take is None))
            begun = one_ahead((average or partial(self._exact, label=label))(part) for _, part in parts)
            for start, part in parts:
                if k in known:
                    found = known[k][start : start + part.numel]
                    mean = found.to(part.live.device, part.message_dtype, copy=take is not None or is_equal)
                else:
                    mean = yield from next(begun)
                if not is_equal:
                    _add_squared_distance(squared_distance, part.live, mean)
                if take is None:
                    means.append(mean)
                else:
                    take(part, mean)
                if part.numel < lane.numel:
                    _wait_for_device(mean)

        of_buffers = known["buffers"].clone() if "buffers" in known else None
        apart = [k for k, lane in enumerate(lanes) if k in own and known.get(k) is not lane.live]
        if apart and apart == self._last_apart and all(k in known for k in apart):
            # No rank has changed these lanes since their last mean.
            squared_distance = self._last_distance
        elif apart and of_buffers is None and buffers.buffers and buffers.lane.live.dtype == squared_distance.dtype:
            # One message saves a round trip. The statistics of BatchNorm have this type.
            both = yield from self.mean(torch.cat([own["buffers"], squared_distance.to(own["buffers"])]), label)
            of_buffers, squared_distance = both[:-1], both[-1:].to(device, copy=True)
        elif apart:
            squared_distance = yield from self.mean(squared_distance, label)
        self._last_apart = apart
        self._last_distance = squared_distance
        if of_buffers is not None:
            means.append(of_buffers)
        elif "buffers" in own:
            means.append((yield from self.mean(own["buffers"].clone(), label)))
        return squared_distance.sqrt(), means

    def _exact(self, part: Lane, label: str) -> Comm[Tensor]:
        return (yield from self.mean(part.live.to(part.message_dtype, copy=True), label))

    def _sum_dtype(self, like: Tensor) -> torch.dtype:
        """Return float64, unless this rank is alone on a device, which may lack that type."""
        if self.world.size == 1 and not like.is_cpu:
            return torch.promote_types(like.dtype, torch.float32)
        return torch.float64

    def average(self, parameters: Sequence[Tensor]) -> Comm[None]:
        """Replace each parameter by its mean over all replicas, computed in float32 or wider."""
        for parameter in parameters:
            part = real(parameter.detach())
            value = part.to(torch.promote_types(part.dtype, torch.float32), copy=True).contiguous()
            part.copy_((yield from self.mean(value, "consensus")))


def one_ahead(items: Iterable[T]) -> Iterator[T]:
    """Yield each item once the next has been made. So one message travels while another is packed or unpacked."""
    return (item for item, _ in pairwise(chain(items, [None])) if item is not None)


def _parts(lane: Lane, whole: bool) -> Iterator[tuple[int, Lane]]:
    """Yield the parts in which a lane is averaged, each with the index of its first element."""
    if whole:
        yield 0, lane
        return
    start = 0
    for part in buckets(lane, PART_BYTES, PART_BYTES):
        yield start, part
        start += part.numel


def _add_squared_distance(total: Tensor, live: Tensor, mean: Tensor) -> None:
    # Tiles keep the copy in float64 small.
    for live_tile, mean_tile in in_tiles(live, mean):
        total += (live_tile - mean_tile).to(total.dtype).square_().sum()


def _wait_for_device(tensor: Tensor) -> None:
    """Keep the host from queueing the next part, for which NCCL's watchdog would start to count at once."""
    if has_streams(tensor.device):
        functions_of(tensor.device).current_stream().synchronize()

"""The mean of all replicas, weighted as the plan's mixing preserves it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Sequence

import torch
from torch import Tensor

from lightning_dopt.comm.world import Comm, World
from lightning_dopt.compress._wire import in_tiles
from lightning_dopt.engine.equal import KnownMeans
from lightning_dopt.engine.side_stream import functions_of
from lightning_dopt.flat.slots import FlatBuffers, Lane, buckets, real

PART_BYTES = 2**24
"""Bytes that one collective of a mean sends. A timeout counts from its start, however well it progresses."""


class MeanReplica:
    """Takes means over all replicas.

    Args:
        world: The ranks.
        weights: The weight of each in the mean; they sum to one.
    """

    def __init__(self, world: World, weights: Sequence[float]) -> None:
        self.world, self.weights = world, weights
        self.known: KnownMeans | None = None
        """If set, :meth:`consensus` sends only what is not known: lanes by their position, and ``"buffers"``."""

    def mean(self, value: Tensor, label: str) -> Comm[Tensor]:
        """The mean over all replicas, in place."""
        if self.world.size == 1:
            return value
        if value.nbytes > PART_BYTES:
            for part in torch.split(value.view(-1), PART_BYTES // value.itemsize):
                part.copy_((yield from self.mean(part, label)))
                _wait_for_device(part)
            return value
        share, size = self.weights[self.world.rank], self.world.size
        if share != 1.0 / size:  # the plain mean is scaled once, after the sum
            value.mul_(share * size)
        total: Tensor = yield self.world.all_reduce(value, label, overhead=True)
        present = self.world.present  # known only after the sum, in which a rank may be lost
        return total.mul_(1.0 / size if len(present) == size else 1.0 / (size * sum(self.weights[j] for j in present)))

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
        """See :meth:`Engine.consensus`.

        ``average`` replaces the exact mean of a part. ``take`` gets neither lent lanes, nor those at the positions ``without``.
        """
        means, device = [], lanes[0].live.device
        total = torch.zeros(1, dtype=torch.float64, device=device)
        own: dict[Hashable, Tensor] = {k: lane.live for k, lane in enumerate(lanes) if k not in without}
        if buffers.buffers:
            buffers.pack()
            own["buffers"] = buffers.lane.live
        known = {} if self.known is None else (yield from self.known.find(own, device))
        for k, lane in enumerate(lanes):
            if k in without:
                continue
            begin, equal = 0, known.get(k) is lane.live
            if equal and lend:
                if take is None:
                    means.append(lane.live)
                continue
            for part in [lane] if take is None else buckets(lane, PART_BYTES, PART_BYTES):
                if k in known:
                    found = known[k][begin : begin + part.numel]
                    mean = found.to(part.live.device, part.message_dtype, copy=take is not None or equal)
                elif average is not None:
                    mean = yield from average(part)
                else:
                    mean = yield from self.mean(part.live.to(part.message_dtype, copy=True), label)
                begin += part.numel
                for ours, common in () if equal else in_tiles(part.live, mean):  # tiles keep the float64 copy small
                    total += (ours - common).double().square_().sum()
                if take is None:
                    means.append(mean)
                else:
                    take(part, mean)
                    if part.numel < lane.numel:
                        _wait_for_device(mean)
        total = yield from self.mean(total, label)
        if "buffers" in known:
            means.append(known["buffers"].clone())
        elif "buffers" in own:
            means.append((yield from self.mean(own["buffers"].clone(), label)))
        return total.sqrt(), means

    def average(self, parameters: Sequence[Tensor]) -> Comm[None]:
        """See :meth:`Engine.average`."""
        for parameter in parameters:
            part = real(parameter.detach())
            value = part.to(torch.promote_types(part.dtype, torch.float32), copy=True).contiguous()
            part.copy_((yield from self.mean(value, "consensus")))


def _wait_for_device(tensor: Tensor) -> None:
    """Keep the host from queueing the next part, for which NCCL's watchdog would start to count at once."""
    if not (tensor.is_cpu or tensor.is_meta):
        functions_of(tensor.device).current_stream().synchronize()

"""The mean of all replicas, weighted as the plan's mixing preserves it."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence

import torch
from torch import Tensor

from lightning_dopt.comm.world import Comm, World
from lightning_dopt.compress._wire import in_tiles
from lightning_dopt.engine.equal import KnownMeans
from lightning_dopt.slots import FlatBuffers, Lane, buckets, real

_PART = 2**24
"""Bytes of the parts in which a mean is taken that is not collected."""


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
    ) -> Comm[tuple[Tensor, list[Tensor]]]:
        """See :meth:`Engine.consensus`."""
        means, device = [], lanes[0].live.device
        total = torch.zeros(1, dtype=torch.float64, device=device)
        own: dict[Hashable, Tensor] = {k: lane.live for k, lane in enumerate(lanes)}
        if buffers.buffers:
            buffers.pack()
            own["buffers"] = buffers.lane.live
        known = {} if self.known is None else (yield from self.known.find(own, device))
        for k, lane in enumerate(lanes):
            begin, equal = 0, known.get(k) is lane.live
            if equal and lend and take is None:
                means.append(lane.live)
                continue
            for part in [lane] if take is None else buckets(lane, _PART, _PART):
                if k in known:
                    found = known[k][begin : begin + part.numel]
                    mean = found.to(part.message_dtype, copy=take is not None or equal)
                else:
                    mean = yield from self.mean(part.live.to(part.message_dtype, copy=True), label)
                begin += part.numel
                for ours, common in () if equal else in_tiles(part.live, mean):  # tiles keep the float64 copy small
                    total += (ours - common).double().square_().sum()
                if take is None:
                    means.append(mean)
                else:
                    take(part, mean)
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

"""Segments of a sequence, and their exchange between ranks with its derivative."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from lightning_dopt._utils.random import key
from lightning_dopt.comm.world import World
from lightning_dopt.compress.base import Compressor

Received = Callable[[], dict[int, Tensor]]


@dataclass(frozen=True)
class Segments:
    """A sequence in consecutive segments, one for each rank. The first ones are longer by one if the length does not divide.

    Attributes:
        length: Length of the whole sequence.
        ranks: Their number.
        rank: This rank.
    """

    length: int
    ranks: int
    rank: int

    def size(self, rank: int) -> int:
        """Return the length of a rank's segment."""
        return self.length // self.ranks + (rank < self.length % self.ranks)

    def start(self, rank: int) -> int:
        """Return the position at which a rank's segment begins."""
        return sum(map(self.size, range(rank)))

    def cut(self, whole: Tensor, axis: int, rank: int | None = None) -> Tensor:
        """Return a view of a rank's segment, by default this rank's."""
        rank = self.rank if rank is None else rank
        return whole.narrow(axis, self.start(rank), self.size(rank))


@dataclass(frozen=True)
class Route:
    """The way that the segments of one tensor take.

    Attributes:
        world: The ranks that share the sequence.
        segments: Their segments.
        axis: Axis of the sequence in the tensor.
        label: In the ledger.
        codec: Compresses the segments; ``None`` sends them unchanged.
        seed: Seed of the codec, equal on all ranks.
        causal: Whether a rank needs only the segments before its own.
    """

    world: World
    segments: Segments
    axis: int
    label: str
    codec: Compressor | None = None
    seed: int = 0
    causal: bool = False

    @property
    def sources(self) -> list[int]:
        """The ranks with segments that this rank needs."""
        return [j for j in range(self.world.rank if self.causal else self.world.size) if j != self.world.rank]

    @property
    def destinations(self) -> list[int]:
        """The ranks that need this rank's segment."""
        return [j for j in range(self.world.rank if self.causal else 0, self.world.size) if j != self.world.rank]

    def share(self, own: Tensor) -> Received:
        """Start to send this rank's segment. Returns a function that waits for those of the others."""
        message = self._encode(own) if self.destinations else own
        sizes = {j: self.segments.size(j) for j in self.sources}
        return self._exchange(dict.fromkeys(self.destinations, message), sizes, own)

    def joined(self, own: Tensor, others: Mapping[int, Tensor]) -> Tensor:
        """Return the segments in their order as one tensor."""
        parts = {**others, self.world.rank: own}
        return torch.cat([parts[j] for j in sorted(parts)], self.axis)

    def summed(self, gradient: Tensor) -> Tensor:
        """Send each segment of a gradient to its rank, and return the sum of those for this rank."""
        back = replace(self, label=f"{self.label}/gradients", seed=key(self.seed, 1))
        own = self.segments.cut(gradient, self.axis)
        send = {j: back._encode(self.segments.cut(gradient, self.axis, j)) for j in self.sources}
        received = back._exchange(send, dict.fromkeys(self.destinations, own.shape[self.axis]), own)()
        return sum(received.values(), own.contiguous())

    def as_received(self, own: Tensor) -> Tensor:
        """Return this rank's segment as the others decode it."""
        return own if self.codec is None else self.codec.roundtrip(own.contiguous(), key(self.seed, self.world.rank))

    def _encode(self, x: Tensor) -> Tensor:
        x = x.detach().contiguous()
        if self.codec is None:
            return x.view(-1).view(torch.uint8)
        return self.codec.encode(x, key(self.seed, self.world.rank))

    def _exchange(self, send: Mapping[int, Tensor], sizes: Mapping[int, int], like: Tensor) -> Received:
        codec, shapes = self.codec, {}
        for j, size in sizes.items():
            shape = list(like.shape)
            shape[self.axis] = size
            shapes[j] = torch.Size(shape)
        nbytes = {j: codec.payload_bytes(s) if codec else s.numel() * like.element_size() for j, s in shapes.items()}
        boxes = {j: torch.empty(n, dtype=torch.uint8, device=like.device) for j, n in nbytes.items()}
        pending = self.world.exchange(send, nbytes, self.label, boxes)
        dtype = like.dtype

        def wait() -> dict[int, Tensor]:
            payloads = pending.wait()
            if codec is None:
                return {j: payloads[j].view(dtype).view(shapes[j]) for j in shapes}
            return {j: codec.decode(payloads[j], shapes[j], dtype, key(self.seed, j)) for j in shapes}

        return wait


class Gather(torch.autograd.Function):
    """Joins the segments of all ranks.

    If each rank computes something else from them, as attention does, the gradients of a segment are summed on its rank. If all
    compute the same loss, every rank has that gradient already: it counts once for each, because the gradients of the weights are
    averaged later.
    """

    @staticmethod
    def forward(ctx: Any, own: Tensor, route: Route, same_use: bool) -> Tensor:
        """See the class."""
        ctx.route, ctx.same_use = route, same_use
        return route.joined(own, route.share(own)())

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None, None]:
        """See the class."""
        route: Route = ctx.route
        if ctx.same_use:
            return route.segments.cut(gradient, route.axis) * route.world.size, None, None
        return route.summed(gradient), None, None

"""How far replicas are apart, estimated from a few hundred numbers of each."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from lightning_dopt._utils.random import key
from lightning_dopt.comm.world import Comm, World
from lightning_dopt.flat.slots import Lane

BUCKETS = 256
"""Numbers in a sketch; the relative error of a squared distance is about ``sqrt(2 / BUCKETS)``."""
_PART = 2**21
"""Elements that are summed at a time, since a sum in float64 first converts all of them."""


def sketch(vectors: Sequence[Tensor], seed: int, buckets: int = BUCKETS) -> Tensor:
    """A linear map of the vectors of a replica to ``buckets`` numbers that keeps squared norms on average (a count sketch).

    Every coordinate gets a random sign and is added to a bucket. With the same seed all ranks use the same map.
    The signs are drawn on the host, since the numbers of a GPU's generator depend on the model of the GPU.
    """
    device = vectors[0].device
    total = torch.zeros(buckets, dtype=torch.float64, device=device)
    length = max(_PART // buckets, 1) * buckets
    for k, vector in enumerate(vectors):
        generator = torch.Generator().manual_seed(key(seed, k))
        signs = torch.randint(0, 2, (vector.numel(),), generator=generator, dtype=torch.int8, device="cpu").to(device)
        signs.mul_(2).sub_(1)
        for start in range(0, len(vector), length):
            signed = vector[start : start + length] * signs[start : start + length]
            signed = torch.nn.functional.pad(signed, (0, -len(signed) % buckets))
            total += signed.view(-1, buckets).sum(0, dtype=torch.float64)
    return total


def sketched_distance(lanes: Sequence[Lane], world: World, seed: int) -> Comm[tuple[float, float]]:
    """Estimates of ``sqrt(mean_i ||x_i - mean||^2)`` and of ``||mean||``, the same on all ranks.

    One all-reduce of ``BUCKETS + 1`` numbers in double precision, counted as overhead.
    """
    mine = sketch([lane.live for lane in lanes], seed)
    message = torch.cat([mine, mine.square().sum().view(1)])
    if world.size > 1:
        message = yield world.all_reduce(message, "distance", overhead=True)
        message = message / world.size
    squared_norm = float(message[:-1].square().sum())
    mean_square = float(message[-1])
    # Rounding may make the difference negative.
    variance = max(0.0, mean_square - squared_norm)
    return variance**0.5, squared_norm**0.5


def gathered_sketches(vectors: Sequence[Tensor], world: World, seed: int, label: str) -> Comm[Tensor]:
    """The sketches of all ranks, shape (n, ``BUCKETS``) in float64 on the CPU, the same on all ranks."""
    mine = sketch(vectors, seed).cpu()
    if world.size == 1:
        return mine[None]
    device = vectors[0].device
    rows = yield world.all_gather(mine.view(torch.uint8).to(device), label)
    return torch.stack([row.cpu().view(torch.float64) for row in rows])

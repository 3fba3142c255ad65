"""Send nothing for tensors that are equal on all ranks, which a digest of eight bytes shows."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from itertools import compress
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_dopt.comm import direct, plain
from lightning_dopt.comm.checksum import digest_each
from lightning_dopt.comm.world import Comm, World
from lightning_dopt.compress._wire import as_bytes
from lightning_dopt.flat.slots import distinct

_BUCKET_BYTES = 2**22


def digests(tensors: Iterable[Tensor]) -> list[int]:
    """A digest of all bytes of each tensor."""
    return digest_each((as_bytes(distinct(tensor.data)), 0) for tensor in tensors)


def same_but_for_rounding(now: Tensor, before: Tensor) -> bool:
    """Return whether a tensor was at most changed and changed back, as by ``eval()`` and ``train()`` of an optimizer."""
    if not now.numel():
        return True
    limit = 4 * torch.finfo(now.dtype).eps * before.abs().max()
    return bool((now - before).abs().max() <= limit)


def differing(tensors: Sequence[Tensor], group: dist.ProcessGroup | None = None) -> list[bool]:
    """For each tensor, whether it differs between the ranks of a group. Collective."""
    if dist.get_world_size(group) == 1:
        return [False] * len(tensors)
    own = digests(tensors)
    # If all tensors are equal, one number shows it.
    if len(set(plain.all_gather(hash(tuple(own)), group))) == 1:
        return [False] * len(tensors)
    return [len(set(values)) > 1 for values in zip(*plain.all_gather(own, group), strict=True)]


def share(
    tensors: Sequence[Tensor],
    source: int,
    group: dist.ProcessGroup | None = None,
    *,
    per_machine: Callable[[], int] = lambda: 1,
) -> int:
    """Give all ranks of a group the tensors of global rank ``source``, of any type. Collective.

    Args:
        tensors: They are written in place.
        source: The rank that keeps its values.
        group: The ranks.
        per_machine: Returns that argument of :func:`direct.broadcast_`. It is called only if a tensor differs.

    Returns:
        The bytes of the tensors that differed; only these are sent.
    """
    parts = [distinct(tensor.data) for tensor in compress(tensors, differing(tensors, group))]
    devices = per_machine() if parts else 1
    with torch.no_grad():
        for bucket in _buckets(parts):
            # Backends need contiguous memory, and bytes work for any dtype.
            wholes = [part.contiguous() for part in bucket]
            views = [whole.reshape(-1).view(torch.uint8) for whole in wholes]
            message = torch.cat(views) if len(views) > 1 else views[0]
            direct.broadcast_(message, source, group, devices)
            pieces = torch.split(message, [len(view) for view in views])
            for part, whole, view, piece in zip(bucket, wholes, views, pieces, strict=True):
                view.copy_(piece)
                part.copy_(whole)
    return sum(part.nbytes for part in parts)


def _buckets(tensors: Sequence[Tensor]) -> list[list[Tensor]]:
    """Group small tensors on one device, since each broadcast takes round trips."""
    buckets: list[list[Tensor]] = []
    room = 0
    for tensor in tensors:
        if not buckets or tensor.nbytes > room or tensor.device != buckets[-1][0].device:
            buckets.append([])
            room = _BUCKET_BYTES
        buckets[-1].append(tensor)
        room -= tensor.nbytes
    return buckets


class KeptMean(NamedTuple):
    """A mean, with the hash that this rank's tensor had when the mean was taken."""

    digest: int
    mean: Tensor


class KnownMeans:
    """Means that need no all-reduce: of tensors that are equal on all ranks, or that no rank has changed since their last mean.

    Args:
        world: The ranks.
    """

    def __init__(self, world: World) -> None:
        self.world = world
        self.kept: dict[Hashable, KeptMean] = {}
        self._unknown: dict[Hashable, int] = {}
        """The hashes of the tensors for which :meth:`find` knew no mean."""

    def find(self, tensors: Mapping[Hashable, Tensor], device: torch.device) -> Comm[dict[Hashable, Tensor]]:
        """Return the known means by name: the tensor itself where it is equal on all ranks. Sends 24 bytes for each."""
        if self.world.size == 1 or not tensors:
            return dict(tensors)
        own = dict(zip(tensors, digests(tensors.values()), strict=True))
        rows = []
        for name, digest in own.items():
            changed = name not in self.kept or self.kept[name].digest != digest
            # The maximum of ~digest gives the minimum of digest. Unlike a minus, ~ cannot overflow.
            rows.append([digest, ~digest, changed])
        largest = yield self.world.all_reduce_max(torch.tensor(rows, dtype=torch.int64, device=device), "consensus")
        known = {}
        for name, (high, low, changed) in zip(own, largest.tolist(), strict=True):
            self._unknown.pop(name, None)
            if high == ~low:
                self.kept.pop(name, None)
                known[name] = tensors[name]
            elif not changed:
                known[name] = self.kept[name].mean
            else:
                self.kept.pop(name, None)
                self._unknown[name] = own[name]
        return known

    def keep(self, means: Mapping[Hashable, Tensor]) -> None:
        """Keep the means that :meth:`find` did not know, without a copy, until :meth:`forget`."""
        for name, mean in means.items():
            if name in self._unknown:
                self.kept[name] = KeptMean(self._unknown.pop(name), mean)

    def forget(self) -> None:
        """Free the means, because training continues."""
        self.kept.clear()

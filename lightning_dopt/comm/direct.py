"""Small collectives in which each rank sends straight to all others.

Gloo's ring takes ``n - 1`` round trips to gather and twice as many to reduce, however few the bytes. These take one or two.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import IntEnum
from functools import reduce
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_dopt.comm import groups, outside

MOST_RANKS = 128
"""A rank makes two calls for each other rank, so larger groups take the ring."""
_FEW_BYTES = 1024
_FOLDS: dict[str, Callable[[Tensor, Tensor], Tensor]] = {
    "sum": torch.add,
    "mean": torch.add,
    "avg": torch.add,
    "max": torch.maximum,
    "min": torch.minimum,
}


class Tag(IntEnum):
    """Keeps kinds of messages apart, also from those of the user. Gloo would abort if two of different lengths met."""

    PLAIN_DATA = 2**29
    REDUCTION = 2**29 + 1
    BROADCAST = 2**29 + 2
    LOGGED_VALUE = 2**29 + 3


def is_by_gloo(tensor: Tensor, group: dist.ProcessGroup | None = None) -> bool:
    """Return whether gloo would carry a tensor, and the group is small enough to send directly."""
    return 1 < dist.get_world_size(group) <= MOST_RANKS and _takes_gloo(tensor, group)


def _takes_gloo(tensor: Tensor, group: dist.ProcessGroup | None) -> bool:
    has_gloo = "cpu:gloo" in dist.get_backend_config(group)
    return has_gloo and (tensor.is_cpu or groups.device_backend(group) is None)


def swap(sent: Sequence[Tensor], boxes: Sequence[Tensor], tag: int, group: dist.ProcessGroup | None) -> list[Any]:
    """Start to send ``sent[j]`` to each other rank ``j``, and to receive ``boxes[j]`` from it. Return the works."""
    ranks = dist.get_process_group_ranks(group or dist.group.WORLD)
    others = [(j, rank) for j, rank in enumerate(ranks) if rank != dist.get_rank()]
    works = [dist.irecv(boxes[j], rank, group, tag) for j, rank in others if boxes[j].numel()]
    return works + [dist.isend(sent[j], rank, group, tag) for j, rank in others if sent[j].numel()]


def gather(own: Tensor, tag: Tag, group: dist.ProcessGroup | None = None) -> list[Tensor]:
    """Return the tensors of all ranks, which have one shape, in host memory. Collective."""
    size = dist.get_world_size(group)
    outside.count_all_gather(own.nbytes, group)
    if not is_by_gloo(own, group):
        boxes = [torch.empty_like(own) for _ in range(size)]
        dist.all_gather(boxes, own, group=group)
        return [box.cpu() for box in boxes]
    own = own.cpu().contiguous()
    boxes = [own.clone() for _ in range(size)]
    with outside.waiting():
        for work in swap([own] * size, boxes, tag, group):
            work.wait()
    return boxes


def broadcast_(tensor: Tensor, source: int, group: dist.ProcessGroup | None, per_machine: int = 1) -> None:
    """Broadcast a contiguous tensor from a global rank, in place. Collective.

    Args:
        tensor: The values, or room for them.
        source: The rank that has them.
        group: The ranks.
        per_machine: The number of consecutive ranks on each machine, if ``source`` is rank 0 of all. Gloo knows no machines, and
            would send a copy to each of these ranks.
    """
    if per_machine == 1 or not _takes_gloo(tensor, group):
        dist.broadcast(tensor, source, group)
        outside.count_broadcast(tensor.nbytes, source, group)
        return
    box = tensor.cpu()
    rank = dist.get_rank()
    first = rank - rank % per_machine
    if rank == first:
        _down_a_tree(box, range(0, dist.get_world_size(), per_machine))
    _down_a_tree(box, range(first, first + per_machine))
    tensor.copy_(box)


def _down_a_tree(box: Tensor, ranks: Sequence[int]) -> None:
    """Pass a tensor on from the first of these ranks, so that the number of those that have it doubles in each turn."""
    place = ranks.index(dist.get_rank())
    for turn in range((len(ranks) - 1).bit_length()):
        informed = 2**turn
        if place < informed and place + informed < len(ranks):
            dist.send(box, ranks[place + informed], tag=Tag.BROADCAST)
            outside.count(box.nbytes)
        elif informed <= place < 2 * informed:
            dist.recv(box, ranks[place - informed], tag=Tag.BROADCAST)


def can_reduce(tensor: Tensor, operation: Any, group: dist.ProcessGroup | None) -> bool:
    """Return whether :func:`reduce_` suits a call of ``Strategy.reduce``."""
    is_small = tensor.layout == torch.strided and type(tensor) is Tensor and tensor.nbytes <= _FEW_BYTES
    return is_small and not tensor.requires_grad and _name(operation) in _FOLDS and is_by_gloo(tensor, group)


def reduce_(tensor: Tensor, operation: Any, group: dist.ProcessGroup | None) -> Tensor:
    """Reduce a tensor over all ranks, in place. Collective."""
    result = fold(gather(tensor, Tag.REDUCTION, group), _name(operation))
    with torch.inference_mode(tensor.is_inference()):
        return tensor.copy_(result)


def fold(values: Sequence[Tensor], operation: str) -> Tensor:
    """Reduce the values of all ranks, in their order. The mean of integers is truncated, as in Lightning."""
    total = reduce(_FOLDS[operation], values)
    if operation in ("mean", "avg"):
        return (total / len(values)).to(total.dtype)
    return total


def _name(operation: Any) -> str:
    return str(getattr(operation, "name", operation)).lower()


class DirectSum:
    """An all-reduce with the bytes of a ring: each rank sums one chunk, and sends that sum to all. Two ranks just swap.

    The second hop begins in :meth:`wait`, so all ranks must wait at the same point.

    Args:
        tensor: Contiguous and in host memory. It gets the sum.
        tags: One for each hop.
        group: The ranks.
    """

    def __init__(self, tensor: Tensor, tags: tuple[int, int], group: dist.ProcessGroup) -> None:
        self._group = group
        self._second_tag = tags[1]
        vector = tensor.view(-1)
        self._chunks = vector.tensor_split(group.size()) if group.size() > 2 else (vector, vector)
        self._own = self._chunks[group.rank()]
        self._parts = [self._own.clone() for _ in self._chunks]
        self._works = swap(self._chunks, self._parts, tags[0], group)

    def wait(self) -> None:
        """Complete both hops."""
        for work in self._works:
            work.wait()
        self._own.copy_(reduce(Tensor.add_, self._parts))
        if len(self._chunks) > 2:
            for work in swap([self._own] * len(self._chunks), self._chunks, self._second_tag, self._group):
                work.wait()

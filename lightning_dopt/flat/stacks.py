"""Small tensors of equal shape are treated as one stack, since a GPU would spend more time on launches than on their elements."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import TypeVar

import torch
from torch import Tensor

from lightning_dopt.flat.slots import copy_each

T = TypeVar("T")

WITHOUT_LAUNCHES = ("cpu", "meta")
ELEMENTS = 1 << 22
"""The most elements of a stack, which is a copy. A kernel for so many takes longer than its launch."""


def at_once(device: torch.device, offloaded: bool = False) -> int:
    """Return the elements of a stack on a device: 0 without launches, and fewer if it lacks room for the state of rounds."""
    if device.type in WITHOUT_LAUNCHES:
        return 0
    return ELEMENTS // 16 if offloaded else ELEMENTS


def groups(items: Iterable[T], kind: Callable[[T], tuple[torch.Size, Hashable]], elements: int) -> Iterator[list[T]]:
    """Yield the items that have the same shape and treatment, as many as fit into ``elements``, and at least one."""
    by_kind: dict[tuple[torch.Size, Hashable], list[T]] = {}
    for item in items:
        by_kind.setdefault(kind(item), []).append(item)
    for (shape, _), alike in by_kind.items():
        count = max(1, elements // max(shape.numel(), 1))
        for first in range(0, len(alike), count):
            yield alike[first : first + count]


def stack(tensors: Sequence[Tensor]) -> Tensor:
    """Return the stack of some tensors. That of a single one is a view."""
    if len(tensors) == 1:
        return tensors[0][None]
    return torch.stack(list(tensors))


@contextmanager
def stacked(tensors: Sequence[Tensor]) -> Iterator[Tensor]:
    """Within the block, change the tensors in place through their stack."""
    together = stack(tensors)
    yield together
    if len(tensors) > 1:
        copy_each(tensors, together.unbind())

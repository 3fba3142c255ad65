"""Notice writes into a ``weight`` that is computed from factors, and so forgets them.

Version counters miss ``weight.data``, so the values are compared.
"""

from __future__ import annotations

from collections import deque
from typing import ClassVar

import torch
from torch import Tensor, nn

_HELD = 2
"""A write follows soon after its read, so only the last products are kept."""


class LostWrites:
    """Compares the products that layers hand out with what they were."""

    active: ClassVar[LostWrites | None] = None

    def __init__(self) -> None:
        self._held: deque[tuple[Tensor, Tensor]] = deque()
        self._changed: dict[torch.device, Tensor] = {}

    def __reduce__(self) -> tuple[type[LostWrites], tuple[()]]:
        # Products belong to a graph, so they cannot be copied with their callback.
        return LostWrites, ()

    def note(self, product: Tensor) -> None:
        """Remember a product that has just been computed."""
        self._held.append((product, _checksum(product)))
        self._compare(keep=_HELD)

    def _compare(self, keep: int) -> None:
        while len(self._held) > keep:
            product, before = self._held.popleft()
            # Unlike `!=`, this is false for NaN.
            differs = (_checksum(product).to(before.device) - before).abs() > 0
            self._changed[before.device] = differs | self._changed.get(before.device, False)

    def any(self) -> bool:
        """Return whether a product has been changed since the last call. This waits for the device."""
        self._compare(keep=0)
        changed, self._changed = self._changed, {}
        return any(map(bool, changed.values()))


def _checksum(product: Tensor) -> Tensor:
    return product.detach().abs().sum(dtype=torch.float32)


def watched(product: Tensor, factor: Tensor) -> Tensor:
    """Return a product, which is watched if its factor is an ordinary parameter."""
    if not torch.jit.is_scripting():  # type: ignore[attr-defined]
        _watch(product, factor)
    return product


def _watch(product: Tensor, factor: Tensor) -> None:
    if not torch.compiler.is_compiling() and LostWrites.active and type(factor) is nn.Parameter and not factor.is_meta:
        LostWrites.active.note(product)

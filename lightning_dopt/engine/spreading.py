"""Finds the component of a plan that moves elements for which no rank has a gradient or a change."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Protocol, runtime_checkable

import torch

from lightning_dopt._utils.part import Part
from lightning_dopt.compress.base import Compressor
from lightning_dopt.plan import Plan, Sync

_PROBE = (128, 128)  # a matrix, since low-rank codecs leave vectors as they are


@runtime_checkable
class KeepsZeros(Protocol):
    """A correction that makes up for a codec without a zero."""

    def keeps_zeros(self, n: int) -> bool:
        """Return whether elements without a gradient stay still with world size ``n``."""


def may_spread(sync: Sync) -> bool:
    """Whether :func:`spreader` can find something in a sync; it costs nothing to ask."""
    return sync.isotropic or not sync.codec.exact or (sync.outer is not None and not sync.outer.sharded)


def spreader(plan: Plan, sync: Sync, size: int) -> Part | None:
    """Return the component of a sync that turns zeros into other numbers, or ``None``.

    Rotations, low-rank factors, sketches and signs do; so does every lossy message of the weights themselves.
    """
    # An outer optimizer that cannot be sharded does not treat each element by itself.
    if sync.outer is not None and not sync.outer.sharded:
        return sync.outer
    replicas = size // plan.within
    if sync.codec.exact or any(isinstance(c, KeepsZeros) and c.keeps_zeros(replicas) for c in plan.corrections):
        return None
    if sync.what.slot == "parameters" and sync.signal == "value":
        return sync.codec
    return next((compressor for compressor in _innermost(sync.codec) if _fills_zeros(compressor)), None)


def _innermost(part: Part) -> Iterator[Compressor]:
    """Yield the compressors that a codec is made of."""
    inner: list[Compressor] = []
    for argument in part.arguments().values():
        values = argument if isinstance(argument, list | tuple) else [argument]
        for value in values:
            if isinstance(value, Part):
                inner.extend(_innermost(value))
    if inner:
        yield from inner
    elif isinstance(part, Compressor):
        yield part


def _fills_zeros(compressor: Compressor) -> bool:
    """Try a compressor on matrices with scattered zeros, so that custom ones need not declare anything."""
    if compressor.rounds_sums:
        return True
    generator = torch.Generator().manual_seed(0)
    # With the second share, a compressor that selects the largest elements has to take zeros.
    for share in (0.5, 0.998):
        zeros = torch.rand(_PROBE, generator=generator, device="cpu") < share
        probe = torch.randn(_PROBE, generator=generator, device="cpu").masked_fill_(zeros, 0.0)
        if compressor.roundtrip(probe)[zeros].any():
            return True
    return False

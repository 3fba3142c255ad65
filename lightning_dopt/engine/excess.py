"""A warning where a codec sends more than an uncompressed all-reduce would."""

from __future__ import annotations

from collections.abc import Iterable

from lightning_dopt._utils import user_code
from lightning_dopt.engine.sync_runner import SyncRunner

_HEADER = 16
"""Bytes by which the scale of a few values may exceed what their packing saves."""


def warn_of_excess(runners: Iterable[SyncRunner], size: int) -> None:
    """Say which syncs send more bytes than an all-reduce of the same tensors without a codec would."""
    for runner in runners:
        costs = [lane.channel.at(0).costs() for lane in runner.lanes]
        sent = sum(compressed for compressed, _ in costs)
        plain = sum(uncompressed for _, uncompressed in costs)
        if sent > plain + _HEADER:
            user_code.warn(
                f"Sync(codec={runner.sync.codec!r}): with {size} ranks each sends {sent:,} B per round, more than {plain:,} B "
                "without a codec; use codec=ErrorFeedback(...) with transport='auto', or no codec"
            )

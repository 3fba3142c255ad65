"""Lists in messages."""

from __future__ import annotations

from collections.abc import Iterable

from lightning_dopt.files.terminal import printable


def listed(items: Iterable[object], most: int = 8) -> str:
    """Join the first items with commas, and count the others."""
    texts = [str(item) for item in items]
    joined = printable(", ".join(texts[:most]))
    if len(texts) > most:
        joined += f" and {len(texts) - most:,} more"
    return joined or "none"

"""Lists in messages."""

from __future__ import annotations

from collections.abc import Iterable

from lightning_dopt.files.terminal import printable


def listed(items: Iterable[object], most: int = 8) -> str:
    """Join the first items with commas, and count the others."""
    texts = [str(item) for item in items]
    more = f" and {len(texts) - most:,} more" if len(texts) > most else ""
    return printable(", ".join(texts[:most])) + more or "none"

"""Lists in messages."""

from __future__ import annotations

from collections.abc import Iterable


def listed(items: Iterable[object], most: int = 8) -> str:
    """Join the first items with commas, and count the others."""
    texts = [str(item) for item in items]
    more = f" and {len(texts) - most:,} more" if len(texts) > most else ""
    return ", ".join(texts[:most]) + more or "none"

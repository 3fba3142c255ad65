"""Lists, advice and the names of files in messages."""

from __future__ import annotations

import json
import warnings
from collections.abc import Iterable, Sequence

from lightning_dopt.files.terminal import printable
from lightning_dopt_command.system import terminal


def listed(items: Iterable[object], most: int = 8) -> str:
    """Join the first items with commas, and count the others."""
    texts = [str(item) for item in items]
    joined = printable(", ".join(texts[:most]))
    if len(texts) > most:
        joined += f" and {len(texts) - most:,} more"
    return joined or "none"


def option(name: str, value: str | Sequence[str]) -> str:
    """Return an option of the data module as it can be pasted into a shell."""
    word = value if isinstance(value, str) else json.dumps(list(value), ensure_ascii=False, separators=(",", ":"))
    return f"--data.{name}{'=' if word.startswith('-') else ' '}{terminal.quote(word)}"


def warn(message: str) -> None:
    """Warn with a text that may quote the names of files or their content."""
    warnings.warn(printable(message), stacklevel=2)

"""The overview of the measurements, which ends with what ``make gpu`` measured."""

from __future__ import annotations

from pathlib import Path
from typing import Any

PAGE = Path(__file__).parents[2] / "docs" / "measurements" / "index.md"
RESULTS = PAGE.with_name("gpu.json")
MEASURED = "## Measured on a GPU\n"
"""The last section of the page, which ``make gpu`` writes; the rest is kept."""
NOTHING = "\n**Nothing has run on a real GPU, or over real NCCL, yet.**\n"


def page(found: dict[str, Any] | None) -> str:
    """The page as Markdown.

    Args:
        found: The contents of ``docs/measurements/gpu.json``; ``None`` if there is no such file.
    """
    head = PAGE.read_text().partition(MEASURED)[0] + MEASURED
    if found is None:
        return head + NOTHING
    text = f"{head}\nMeasured on {found['device']}, {found['date']}, torch {found['torch']}.\n"
    for part, rows in found.items():
        if isinstance(rows, list) and rows:
            columns = list(dict.fromkeys(key for row in rows for key in row if key != "error"))
            text += f"\n### {part.capitalize()}\n\n| {' | '.join(columns)} | |\n|{'---|' * (len(columns) + 1)}\n"
            for row in rows:
                text += (
                    f"| {' | '.join(_said(row.get(key, '')) for key in columns)} | {row['error'] or 'as expected'} |\n"
                )
    return text


def _said(value: object) -> str:
    return f"{value:.4g}" if isinstance(value, float) else str(value)

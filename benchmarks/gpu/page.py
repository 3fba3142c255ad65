"""The overview of the measurements, which ends with what ``make gpu`` measured."""

from __future__ import annotations

from pathlib import Path
from typing import Any

PAGE = Path(__file__).parents[2] / "docs" / "measurements" / "index.md"
RESULTS = PAGE.with_name("gpu.json")
MEASURED = "## Measured on a GPU\n"
"""The last section of the page, which ``make gpu`` writes; the rest is kept."""
_CAPTIONS = {
    "codecs": "Each codec packs 67 million numbers. A time is a multiple of the time that copying them takes.",
    "hosted": "One hosted machine trains with rounds of 32 steps in one bit.",
    "advised names": "Four ranks stand for two servers, and train 67 million weights with AdamW.",
    "steps": "One rank trains a compiled byte GPT of 85 million weights in bfloat16, so nothing is sent.",
    "low rank": "A byte GPT takes 300 steps, dense or as CR-Net.",
}


def page(found: dict[str, Any]) -> str:
    """Return the page as Markdown, given the contents of ``docs/measurements/gpu.json``."""
    head = PAGE.read_text().partition(MEASURED)[0] + MEASURED
    origin = f"The parts of `make gpu` ran once each, on this GPU: {found['device']}, with torch {found['torch']}."
    parts = [f"{head}\n{origin}", _summary(found["table"])]
    parts += [f"{caption}\n\n{_table(found[part])}" for part, caption in _CAPTIONS.items() if found.get(part)]
    return "\n\n".join(parts) + "\n"


def _summary(rows: list[dict[str, Any]]) -> str:
    failed = [row for row in rows if row["error"]]
    text = (
        "Strategies, callbacks and fine-tuning recipes trained tiny models, stopped, resumed, and were compared with the CPU. "
        f"**{len(rows) - len(failed)} of {len(rows)} cases passed.**"
    )
    if any("gloo" in row["GPUs"] for row in rows):
        text += " Their ranks shared one GPU over gloo."
    return text + "".join(f' The case "{row["row"]}" failed with `{row["error"]}`.' for row in failed)


def _table(rows: list[dict[str, Any]]) -> str:
    columns = list(dict.fromkeys(key for row in rows for key, value in row.items() if value != ""))
    lines = [columns, *([_said(row.get(key, "")) for key in columns] for row in rows)]
    header, *body = (f"| {' | '.join(cells)} |" for cells in lines)
    return "\n".join([header, "|" + "---|" * len(columns), *body])


def _said(value: object) -> str:
    return f"{value:.4g}" if isinstance(value, float) else str(value)

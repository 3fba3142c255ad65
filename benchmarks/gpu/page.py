"""``python -m benchmarks.gpu.page FILE``: end the overview of the measurements with the results of ``make gpu``.

The parts in the file replace those that the manual has.
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from typing import Any

from benchmarks.gpu.main_job import LIMIT
from benchmarks.gpu.part import Row, said
from benchmarks.gpu.ranks import MOCK

PAGE = Path(__file__).parents[2] / "docs" / "measurements" / "index.md"
RESULTS = PAGE.with_name("gpu.json")
MEASURED = "## Measured on a GPU\n"
"""The last section of the page, which this program writes; the rest is kept."""
_CAPTIONS = {
    "time": (
        "A compiled Llama of 135 million weights trains in bf16-mixed, with 65,536 tokens in a step. Two machines share the card, "
        "so each has half its speed, and the limit is two fits of half the batch that never talk. "
        "The second half of each fit is timed."
    ),
    "loss": (
        "A Llama of 42 million weights trains on 40 million tokens of Python sources, always in the same batches. "
        "The machines share the card, and run `slow_link` in fixed rounds."
    ),
    "cost": (
        "A Llama has a billion weights. A round is all that `slow_link` adds on one machine, without a link. "
        "A step is compiled, and has 16,384 tokens in bf16-mixed; the low-rank forms have a quarter of the rank."
    ),
    "advised": (
        "Four ranks stand for two servers, and train 67 million weights with AdamW. "
        "A launch is that of a kernel, and all other figures are bytes."
    ),
    "hosted": "One hosted machine trains with rounds of 32 steps in one bit.",
    "codecs": "Each codec packs 67 million numbers. A time is a multiple of the time that copying them takes.",
}
_CAUSES = {
    ("efficient_adam", "the weights are 0.15 of their way apart"): (
        "ended at other weights than on the CPU, since its codec draws random numbers on the device"
    ),
    ("a sharded site", "rank 0: the process has died"): "died, since gloo cannot gather a DTensor on a GPU",
}
"""What is known about cases that fail. Any other failure is quoted."""


def page(found: dict[str, Any]) -> str:
    """Return the page as Markdown, given the contents of ``docs/measurements/gpu.json``."""
    head = PAGE.read_text().partition(MEASURED)[0] + MEASURED
    origin = f"The parts of `make gpu` ran once each, on this GPU: {found['device']}, with torch {found['torch']}."
    sections = [f"{head}\n{origin}"]
    if found.get("cases"):
        sections.append(_summary(found["cases"]))
    for part, caption in _CAPTIONS.items():
        if found.get(part):
            rows = {"time": _times, "loss": _losses}.get(part, list)(found[part])
            sections.append(f"{caption}\n\n{_table(rows)}")
    return "\n\n".join(sections) + "\n"


def _summary(rows: list[Row]) -> str:
    failed = [row for row in rows if row["error"]]
    text = (
        "Strategies, callbacks and fine-tuning recipes trained tiny models, stopped, resumed, and were compared with the CPU. "
        f"**{len(rows) - len(failed)} of {len(rows)} cases passed.**"
    )
    for shared in sorted({row["GPUs"] for row in rows if row.get("GPUs", "").startswith("one,")}):
        text += f" Their ranks shared one GPU{shared.removeprefix('one,')}."
    for row in failed:
        cause = _CAUSES.get((row["row"], row["error"]), f"failed with `{row['error']}`")
        text += f' The case "{row["row"]}" {cause}.'
    return text


def _times(rows: list[Row]) -> list[Row]:
    limit = next((row.get("late step") for row in rows if row["row"] == LIMIT), None)

    def shown(row: Row) -> Row:
        if row["error"]:
            return row
        step = row["late step"]
        cells = {
            "row": row["row"],
            "a step": f"{step:.3f} s",
            "against the limit": f"{step / limit:.2f}" if limit else "",
        }
        if "sync_every" in row:
            cells["last rounds"] = f"{row['sync_every']:g} steps, {row['bits']:g} bit"
        return cells | {"GB": row.get("GB", "")}

    return [shown(row) for row in rows]


def _losses(rows: list[Row]) -> list[Row]:
    """Compare each loss with the best of one machine that has the same optimizer and no outer step."""

    def shown(row: Row) -> Row:
        if row["error"]:
            return row
        alone = "one machine, " + row["row"].rpartition(", ")[2].partition(" at ")[0]
        best = min((each["loss"] for each in rows if each["row"].startswith(alone) and not each["error"]), default=None)
        against = f"{100 * (row['loss'] / best - 1):+.1f} %" if best else ""
        return {"row": row["row"], "held-out loss": row["loss"], "against one machine": against}

    return [shown(row) for row in sorted(rows, key=lambda row: (not row["row"].startswith("one"), row["row"]))]


def _table(rows: list[Row]) -> str:
    columns = list(dict.fromkeys(key for row in rows for key, value in row.items() if value != ""))
    lines = [["", *columns[1:]], *([said(row.get(key, "")) for key in columns] for row in rows)]
    header, *body = (f"| {' | '.join(cells)} |" for cells in lines)
    return "\n".join([header, "|" + "---|" * len(columns), *body])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("file", type=Path, help="such as runs/gpu/cuda/results.json")
    new, old = (json.loads(file.read_text()) for file in (parser.parse_args().file, RESULTS))
    if new["device"] in ("cpu", MOCK):
        parser.error("these figures are not from a GPU")
    # The page names one card and one version for all its figures.
    is_alike = all(new[key] == old[key] for key in ("device", "torch"))
    found = old | new if is_alike else new
    RESULTS.write_text(json.dumps(found, indent=1) + "\n")
    PAGE.write_text(page(found))


if __name__ == "__main__":
    main()

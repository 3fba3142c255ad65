"""``python -m benchmarks.docs_pictures``: draw the pictures of the docs from the numbers in ``docs/images/*.json``.

Each file names the command that measured it. The README's picture is that of :mod:`benchmarks.slow_link`.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from matplotlib.figure import Figure

from benchmarks import slow_link, two_parts, whole_runs

IMAGES = Path(__file__).resolve().parent.parent / "docs" / "images"
ORANGE, BLUE = "#d9902f", "#1b6ca8"


def heterogeneity(found: dict[str, Any]) -> Figure:
    """Accuracy of the ranks' own models and of their mean, one row per method, with what a rank has sent."""
    names, local, merged, megabytes = zip(*found["rows"], strict=True)
    figure = Figure(figsize=(8, 4), layout="constrained")
    axes = figure.add_subplot()
    places = range(len(names))
    axes.hlines(places, local, merged, color="#bbbbbb", zorder=1)
    axes.scatter(local, places, color=ORANGE, label="ranks' own models")
    axes.scatter(merged, places, color=BLUE, label="mean of all models")
    for place, sent in zip(places, megabytes, strict=True):
        axes.text(0.989, place, f"{sent:.0f} MB", va="center", ha="right", fontsize=9, color="#555555")
    axes.set_yticks(places, names)
    axes.invert_yaxis()
    axes.set(xlabel="test accuracy", xlim=(0.933, 0.99))
    axes.set_title("Digits, Dirichlet parts (alpha 0.1), 8 ranks, 600 steps; right: sent per rank", fontsize=11)
    axes.grid(alpha=0.25, axis="x")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False, loc="lower left")
    return figure


def time_to_loss(name: str) -> None:
    """Validation loss against time, one panel per link, as the benchmark draws it."""
    found = json.loads((IMAGES / f"{name}.json").read_text())
    learnt = {
        arm: {"losses": list(zip(found["steps"], losses, strict=True))} for arm, losses in found["losses"].items()
    }
    two_parts.plot(learnt, found["seconds"], lambda arm, _, seconds: seconds[arm], str(IMAGES / f"{name}.png"))


def main() -> None:
    for name in ("time_to_loss_2", "time_to_loss_4", "pipeline_slow_links"):
        time_to_loss(name)
    heterogeneity(json.loads((IMAGES / "heterogeneity.json").read_text())).savefig(
        IMAGES / "heterogeneity.png", dpi=130
    )
    slow_link.picture(whole_runs.read(slow_link.RESULTS)).savefig(slow_link.RESULTS.with_suffix(".png"), dpi=130)


if __name__ == "__main__":
    main()

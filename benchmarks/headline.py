"""``make headline``: run ``python -m recipes.demo``, and put its result into the manual.

The result is stored in ``docs/_data/results/headline.json``. It holds times, so measure on a quiet machine.
Even there they vary, and so does the loss of a hosted run. So the comparison is repeated, and the page shows the median.
Further options go to the trainings, as those of ``python -m recipes.demo`` do.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import re
import shlex
import subprocess
import sys
from typing import Any

from matplotlib.figure import Figure

from benchmarks.tables import DOCS, RESULTS
from recipes import demo

RESULT = RESULTS / "headline.json"
PLOT = DOCS / "images" / "headline.png"
PAGE = DOCS / "measurements" / "index.md"
MARKED = re.compile(r"(?<=<!-- headline -->\n).*?(?=<!-- end -->)", re.DOTALL)
COLORS = {"plain": "#7a7a7a", "outer": "#c1442e", "hosted": "#1b6ca8"}
Result = dict[str, Any]


def measure(options: list[str], repeats: int) -> Result:
    """Run the demo, and return its results with their origin."""
    words = ["-m", "recipes.demo", *options]
    runs = []
    for _ in range(repeats):
        subprocess.run([sys.executable, *words], check=True)
        runs.append(json.loads((demo.OUT / "results.json").read_text()))
    command = "make headline"
    if options:
        command = shlex.join(["python", *words])
    return {
        "command": command,
        "cores": len(os.sched_getaffinity(0)),
        "python": platform.python_version(),  # its standard library is the training text
        "runs": runs,
    }


def lead(found: demo.Comparison) -> float:
    """Return how many times sooner two machines reach their loss than the faster kind of one machine."""
    return min(found.seconds_of(found.plain), found.seconds_of(found.outer)) / found.hosted.seconds


def by_lead(result: Result) -> list[demo.Comparison]:
    """Return the comparisons, from the smallest lead to the greatest."""
    return sorted(map(demo.Comparison.parse, result["runs"]), key=lead)


def median(result: Result) -> demo.Comparison:
    """Return the comparison that the page shows."""
    ordered = by_lead(result)
    return ordered[(len(ordered) - 1) // 2]


def spread(result: Result) -> str:
    """Return a sentence on how much the comparisons differ."""
    leads = [lead(each) for each in by_lead(result)]
    if len(leads) == 1:
        return "That is one run, and times vary."
    shown = "worse" if len(leads) == 2 else "median"
    return (
        f"That is the {shown} of {len(leads)} runs, in which two machines were {leads[0]:.2f} to {leads[-1]:.2f} times "
        "as fast as the faster baseline."
    )


def plot(result: Result) -> Figure:
    """Draw the final loss of each complete training against its measured time."""
    found = median(result)
    figure = Figure(figsize=(8, 2.4), layout="constrained")
    axes = figure.add_subplot()
    for name, trainings in {"plain": found.plain, "outer": found.outer, "hosted": [found.hosted]}.items():
        seconds = [training.seconds for training in trainings]
        losses = [training.loss for training in trainings]
        axes.plot(seconds, losses, "o-", color=COLORS[name], label=demo.LABELS[name])
    axes.axhline(found.hosted.loss, color=COLORS["hosted"], linestyle=":", linewidth=1)
    axes.set(xlabel="seconds of training; each point is a complete training", ylabel="final validation loss")
    axes.set_xlim(left=0)
    axes.grid(alpha=0.25)
    axes.spines[["top", "right"]].set_visible(False)
    figure.legend(frameon=False, loc="outside upper center", ncols=3)
    return figure


def summary(result: Result) -> str:
    """Return the sentence and the table."""
    found = median(result)
    head, *rows = ("| " + " | ".join(cells) + " |" for cells in found.rows())
    table = "\n".join([head, "|---|---|---|---|", *rows])
    return f"""
**{found.sentence()}**
{spread(result)}

{table}
"""


def conditions(result: Result) -> str:
    """Return the plot, and how it was measured."""
    return f"""
`{result["command"]}` has measured this on {result["cores"]} CPU cores, \
with the sources of Python {result["python"]} as text.
{median(result).conditions().replace("slow_link", "`slow_link`")}

![Final validation loss against training time, for one machine and for two hosted machines](../images/{PLOT.name})

"""


def filled(result: Result) -> str:
    """Return the text of the page with this result."""
    return MARKED.sub(lambda _: summary(result) + conditions(result), PAGE.read_text())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--redraw", action="store_true", help="use the stored result, and train nothing")
    parser.add_argument("--repeats", type=int, default=3, help="the number of comparisons")
    given, options = parser.parse_known_args()
    if not given.redraw:
        RESULT.write_text(json.dumps(measure(options, given.repeats)) + "\n")
    result = json.loads(RESULT.read_text())
    plot(result).savefig(PLOT, dpi=130)
    PAGE.write_text(filled(result))


if __name__ == "__main__":
    main()

"""``make headline``: run what ``make run`` runs, and put its sentence and plot into the README and the manual's front page.

The result is stored in ``docs/_data/results/headline.json``. It holds times, so measure on a quiet machine.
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
from pathlib import Path
from typing import Any

from matplotlib.figure import Figure

from benchmarks.tables import DOCS, RESULTS
from recipes import demo

RESULT = RESULTS / "headline.json"
PLOT = DOCS / "images" / "headline.png"
PAGES = (DOCS.parent / "README.md", DOCS / "index.md")
MARKED = re.compile(r"(?<=<!-- headline -->\n).*?(?=<!-- end -->)", re.DOTALL)
LINES = {
    "slow_link": ("two with slow_link", "#1b6ca8"),
    "ddp": ("two with DDP", "#c1442e"),
    "alone": ("one alone", "#7a7a7a"),
}
Result = dict[str, Any]


def measure(options: list[str]) -> Result:
    """Run the demo, and return its results with their origin."""
    words = ["-m", "recipes.demo", *options]
    subprocess.run([sys.executable, *words], check=True)
    command = "make run"
    if options:
        command = shlex.join(["python", *words])
    return {
        "command": command,
        "cores": len(os.sched_getaffinity(0)),
        "python": platform.python_version(),  # its standard library is the training text
        "runs": json.loads((demo.OUT / "results.json").read_text()),
    }


def runs(result: Result) -> list[demo.Training]:
    """Return the runs with slow_link, with DDP and alone."""
    found = [demo.Training(**fields) for fields in result["runs"]]
    for run in found:  # JSON has made strings of the steps
        run.sent = {int(step): count for step, count in run.sent.items()}
        run.elapsed = {int(step): seconds for step, seconds in run.elapsed.items()}
    return found


def plot(result: Result) -> Figure:
    """Draw validation loss against the forecast time."""
    figure = Figure(figsize=(8, 2.7), layout="constrained")
    axes = figure.add_subplot()
    for run in runs(result):
        label, color = LINES[run.name]
        losses = dict(run.val)  # of two validations at the last step, the later one is that of the final model
        seconds = [run.forecast_seconds(step) for step in losses]
        axes.plot(seconds, list(losses.values()), "o-", color=color, markersize=3, label=label)
    axes.set(xlabel=f"seconds of training, forecast for a {demo.MBIT:g} Mbit/s link", ylabel="validation loss")
    axes.set_xlim(left=0)
    axes.grid(alpha=0.25)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False)
    return figure


def filled(page: Path, result: Result) -> str:
    """Return the text of a page with the headline of this result."""
    image = os.path.relpath(PLOT, page.parent)
    measured = os.path.relpath(DOCS / "measurements" / "slow_links.md", page.parent)
    sentence = demo.sentence(*runs(result)).replace("slow_link", "`slow_link`")
    block = f"""
![Validation loss against forecast time: one process alone, and two with DDP and with slow_link]({image})

**{sentence}**

<small>One run of `{result["command"]}` on {result["cores"]} CPU cores, with the sources of Python {result["python"]} as text. \
Two processes see twice the data of one. The forecast is the measured time plus the time that the bytes need on the link. \
[Measurements]({measured}) has other models, and times behind emulated links.</small>

"""
    return MARKED.sub(lambda _: block, page.read_text())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--redraw", action="store_true", help="use the stored result, and train nothing")
    given, options = parser.parse_known_args()
    if not given.redraw:
        RESULT.write_text(json.dumps(measure(options)) + "\n")
    result = json.loads(RESULT.read_text())
    plot(result).savefig(PLOT, dpi=130)
    for page in PAGES:
        page.write_text(filled(page, result))


if __name__ == "__main__":
    main()

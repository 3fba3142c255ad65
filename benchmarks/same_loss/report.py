"""Put the clock on the stored steps, and draw the tables and the figure."""

from __future__ import annotations

import itertools
import json
from dataclasses import asdict
from statistics import fmean, stdev
from typing import Any

from benchmarks import tables
from benchmarks.same_loss.cells import MANY, MUON, SMALL, Grid, fastest, ratio
from benchmarks.same_loss.clock import Place
from benchmarks.same_loss.jobs import JOBS
from benchmarks.same_loss.methods import FREE, TITLES
from benchmarks.same_loss.runs import validation_interval
from benchmarks.support.published import SIMULATED, THREE_SEEDS

COMMAND = "python -m benchmarks.same_loss"
DRAWN_LINK = 4
_COLORS = {"ddp": "0.65", "fp16": "0.4", "powersgd": "0.0", "fast_gossip": "C2", "adaptive": "C1", "slow_link": "C0"}


def times(grid: Grid, corner: str) -> tables.Table:
    """The time of each method at each place."""
    rows = []
    for method in grid.methods:
        ratios = [[f"{ratio(job, place, method):.2f}" for job in grid.jobs] for place in grid.places.values()]
        rows.append([TITLES[method], *map(" / ".join, ratios)])
    clock = f"{SIMULATED}, and a modelled clock"
    return tables.Table([corner, *grid.places], rows, COMMAND, clock, "means of three seeds")


def steps() -> tables.Table:
    """The steps of the settings that the table of the small models uses, on all jobs that have run them."""
    results = tables.stored("same_loss")
    cells = itertools.product(SMALL.jobs, SMALL.places.values(), SMALL.methods)
    rows = []
    for setting in sorted({fastest(*cell).option.setting.name for cell in cells}):
        rows.append([setting, *(_steps_cell(results.get(f"{job}: {setting}")) for job in JOBS)])
    columns = ["setting", *(f"{job.title}, to {job.target:g}" for job in JOBS.values())]
    return tables.Table(columns, rows, COMMAND, SIMULATED, f"{THREE_SEEDS}, with the learning rate in brackets")


def all_tables() -> dict[str, tables.Table]:
    """The tables that follow from the stored steps."""
    return {
        "times": times(SMALL, "steps that sending the model takes"),
        "many": times(MANY, "Llama on 16 machines"),
        "muon": times(MUON, "Llama on four machines, with Muon"),
        "steps": steps(),
    }


def _steps_cell(runs: dict[str, Any] | None) -> str:
    if runs is None:
        return ""
    return f"{fmean(runs['steps']):.0f} ± {stdev(runs['steps']):.0f} ({runs['lr']:g})"


def figure() -> Any:
    """The loss over time on one link. Each method shows the seed with its median time."""
    from matplotlib.figure import Figure

    drawn = Figure(figsize=(10, 3.2), layout="constrained")
    for axes, name in zip(drawn.subplots(1, len(SMALL.jobs)), SMALL.jobs, strict=True):
        job = JOBS[name]
        for method, color in _COLORS.items():
            timed = fastest(name, Place(DRAWN_LINK), method)
            seeds = sorted(zip(timed.runs["steps"], timed.runs["losses"], strict=True))
            last, losses = seeds[len(seeds) // 2]
            interval = validation_interval(job, timed.option.setting)
            moments = [timed.step_time * min(interval * (k + 1), last) for k in range(len(losses))]
            style = {"color": color, "linestyle": "dashed" if method in FREE else "solid", "marker": "o"}
            axes.plot(moments, [*losses[:-1], job.target], label=TITLES[method].strip('`"'), markevery=[-1], **style)
        axes.axhline(job.target, color="0.85", zorder=0)
        axes.set(title=job.title, xlim=(0, None), ylim=(job.target - 0.03, job.target + 0.5))
        axes.spines[["top", "right"]].set_visible(False)
    drawn.supylabel("measured validation loss", fontsize="medium")
    label = f"modelled seconds on four machines, if a step computes for 1 s and sending the model takes {DRAWN_LINK} s"
    drawn.supxlabel(label, fontsize="medium")
    drawn.legend(*axes.get_legend_handles_labels(), loc="outside upper center", ncols=len(_COLORS), frameon=False)
    return drawn


def write() -> None:
    """Store the tables, since their forecasts take too long for each check of the docs, and fill the pages."""
    drawn = {name: asdict(table) for name, table in all_tables().items()}
    (tables.RESULTS / "same_loss_tables.json").write_text(json.dumps(drawn, indent=1) + "\n")
    figure().savefig(tables.DOCS / "images" / "same_loss.png", dpi=130)
    tables.write([tables.DOCS / "measurements" / "same_loss.md"])

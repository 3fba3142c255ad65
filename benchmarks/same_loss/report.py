"""Put the clock on the stored steps, and draw the tables."""

from __future__ import annotations

import itertools
import json
from dataclasses import asdict
from statistics import fmean, stdev
from typing import Any

from benchmarks import tables
from benchmarks.same_loss.cells import MANY, MUON, SMALL, Grid, fastest, ratio
from benchmarks.same_loss.jobs import JOBS
from benchmarks.same_loss.methods import TITLES
from benchmarks.support.published import SIMULATED, THREE_SEEDS

COMMAND = "python -m benchmarks.same_loss"
_METHODS = {
    "many": (
        "The Llama of the table of modelled times trains on 16 machines. Each time is relative to the best of DDP and"
        " torch's hooks. A link is named by the steps that sending the model in float32 takes. A round trip of 50 ms "
        "is a tenth of a step."
    ),
    "muon": (
        "The Llama of the table of modelled times trains on four machines. Torch's Muon trains the matrices of its "
        "block, and AdamW the rest. The clock gives Muon the computing time of AdamW. Each time is relative to the "
        "best of DDP and torch's hooks. The link needs four steps to send the model in float32."
    ),
    "steps": (
        "The steps that each setting needs to reach a validation loss, behind the table of modelled times. The page "
        "with that table describes the models and the tuning."
    ),
}
"""The methods of the tables that have no page."""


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


def write() -> None:
    """Store the tables, since their forecasts take too long for each check of the docs, and fill the pages."""
    drawn = {name: asdict(table) for name, table in all_tables().items()}
    for name, method in _METHODS.items():
        drawn[name]["method"] = method
    (tables.RESULTS / "same_loss_tables.json").write_text(json.dumps(drawn, indent=1) + "\n")
    tables.write([tables.DOCS / "measurements" / "same_loss.md"])

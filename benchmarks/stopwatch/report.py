"""The tables of ``docs/_data/results/stopwatch.json``."""

from __future__ import annotations

from functools import partial

from benchmarks import tables
from benchmarks.stopwatch import cells, forecasts
from benchmarks.stopwatch.cells import ADVISED, DDP, LINKS, Cell
from benchmarks.stopwatch.fit import ACCUMULATED, ALONE, HOOK, Method
from benchmarks.stopwatch.jobs import JOBS
from benchmarks.support import whole_runs

COMMAND = "python -m benchmarks.stopwatch"
HARDWARE = "two emulated machines with one CPU core each"


def rows(job: str) -> dict[str, Method]:
    """Return the methods on two machines, by their titles."""
    accumulated = cells.best(job, ACCUMULATED)
    hook = cells.best(job, HOOK)
    baselines = {
        "DDP": DDP,
        f"DDP, accumulating {accumulated.setting} batches": accumulated,
        f"DDP with the PowerSGD hook of rank {hook.setting}": hook,
    }
    return baselines | {f'`"{name}"`': Method(name) for name in ADVISED}


def _text(cell: Cell | None) -> str:
    if cell is None:
        return "not measured"
    return f"{cell.seconds:.0f} s ({cell.loss:.2f})"


def times(job: str) -> tables.Table:
    """The seconds and the held-out loss of each method on each link."""
    body: list[list[object]] = []
    for title, multiple in (("one machine, as many steps", 1), ("one machine, as many samples", 2)):
        body.append([title, *[_text(cells.cell(job, Method(ALONE, multiple), None))] * len(LINKS)])
    for title, method in rows(job).items():
        body.append([title, *(_text(cells.cell(job, method, link)) for link in LINKS)])
    spread = "one run each"
    if all(fit.result for fit in cells.repeated(job)):
        spread = "medians of three runs for the hook, `slow_link` and `adaptive_ddp` below 1,000 Mbit/s, else one run"
    spread += f"; below 1,000 Mbit/s, plain DDP's time is extended from {cells.SHORT} steps"
    return tables.Table([JOBS[job].title, *map(str, LINKS)], body, f"{COMMAND} {job}", HARDWARE, spread)


resnet = partial(times, "resnet")
minilm = partial(times, "minilm")
llama = partial(times, "llama")


def planned() -> tables.Table:
    """The planner's choice, and its forecasts as multiples of the measured seconds."""
    results = whole_runs.read(cells.RESULTS)
    body = []
    for job in JOBS:
        for link in LINKS:
            if forecast := results.get(forecasts.key(job, link)):
                measured = {name: cells.cell(job, Method(name), link) for name in ("adaptive_ddp", "slow_link")}
                ratios = [cell and f"{forecast[name] / cell.seconds:.2f}" for name, cell in measured.items()]
                body.append([JOBS[job].title, link, f"`{forecast['choice']}`", *ratios])
    columns = ["job", "link", "choice", "`adaptive_ddp`", "`slow_link`"]
    return tables.Table(columns, body, COMMAND, HARDWARE, "against the times above")

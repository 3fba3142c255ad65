"""The tables and the figure of ``docs/_data/results/stopwatch.json``."""

from __future__ import annotations

from statistics import median
from typing import Any

from benchmarks import tables
from benchmarks.stopwatch import cells
from benchmarks.stopwatch.cells import ADVISED, LINKS, OURS, SLOW
from benchmarks.stopwatch.fit import ALONE, DDP, HOOK, KEPT, LIMIT, Method
from benchmarks.stopwatch.jobs import JOBS, QUICK
from benchmarks.stopwatch.machines import Link
from benchmarks.support import whole_runs

COMMAND = "python -m benchmarks.stopwatch"
HARDWARE = "two emulated machines, each with one core of an AMD EPYC or an Intel Xeon"
IMAGE = tables.DOCS / "images" / "stopwatch.png"
MAIN_JOBS = ("llama", "resnet", "minilm")
_MISSING = "not measured"


def _text(job: str, method: Method, link: Link) -> str:
    """Return the seconds, the held-out loss and the accuracy with the first seed."""
    result = cells.results(job, method, link).get(cells.SEEDS[0])
    if result is None:
        return _MISSING
    return f"{result['seconds']:.0f} s ({result['loss']:.2f}, {result['accuracy']:.0f} %)"


def speed_ups(job: str) -> dict[int, float]:
    """Return the speed of ``slow_link`` against one machine, for each seed that both have."""
    alone, ours = cells.results(job, Method(ALONE), SLOW), cells.results(job, OURS, SLOW)
    return {seed: alone[seed]["seconds"] / ours[seed]["seconds"] for seed in alone if seed in ours}


def shown(job: str, method: Method) -> whole_runs.Result | None:
    """Return the run that the headline and the figure show.

    It has the seed with the median speed-up, or the lower of two medians. A method without that seed shows its first.
    """
    by_seed = speed_ups(job)
    seeds = sorted(by_seed, key=by_seed.__getitem__)
    results = cells.results(job, method, SLOW)
    return results.get(seeds[(len(seeds) - 1) // 2], results.get(cells.SEEDS[0]))


def _compared(job: str) -> dict[str, Method]:
    return {
        "one machine": Method(ALONE),
        "two, with DDP": Method(DDP),
        "two, with torch's PowerSGD hook": cells.best(job, HOOK),
        'two, with `"slow_link"`': OURS,
    }


def _speed(job: str, method: Method) -> str:
    alone, result = shown(job, Method(ALONE)), shown(job, method)
    if alone is None or result is None:
        return _MISSING
    if method.name == ALONE:
        return f"1 ({alone['seconds']:.0f} s)"
    return f"{alone['seconds'] / result['seconds']:.2f}"


def headline() -> tables.Table:
    """The speed of two machines behind the slow link, against that of one."""
    rows = [[title, *(_speed(job, _compared(job)[title]) for job in MAIN_JOBS)] for title in _compared(QUICK)]
    columns = [f"speed-up at {SLOW}", *(JOBS[job].title for job in MAIN_JOBS)]
    spread = "each cell is one run"
    for job in MAIN_JOBS:
        if len(found := speed_ups(job).values()) > 1:
            spread += f"; for {JOBS[job].title}, `slow_link` shows the median of {len(found)} seeds"
            spread += f" ({min(found):.2f} to {max(found):.2f})"
    return tables.Table(columns, rows, COMMAND, HARDWARE, spread)


def ratios() -> tables.Table:
    """``slow_link`` behind the slow link, against the limit and one machine."""
    rows = []
    for job in JOBS:
        step = median(result["median step"] for result in cells.results(job, Method(LIMIT), SLOW).values())
        texts = [_ratio(job, "seconds", Method(LIMIT)), _ratio(job, "loss", Method(ALONE))]
        rows.append([JOBS[job].title, f"{step:.2f} s", *texts])
    columns = ["job", "a step computes for", "time against the limit", "loss against one machine"]
    return tables.Table(columns, rows, COMMAND, HARDWARE, "medians, with the number of seeds in brackets")


def _ratio(job: str, figure: str, other: Method) -> str:
    seeds = cells.results(job, OURS, SLOW).keys() & cells.results(job, other, SLOW).keys()
    return f"{cells.ratio(job, figure, OURS, other):.2f} ({len(seeds)})" if seeds else _MISSING


def times(job: str = "resnet") -> tables.Table:
    """The seconds, the held-out loss and the accuracy of each method on each link, with the seed that all have."""
    ddp, hook = cells.best(job, DDP), cells.best(job, HOOK)
    methods = {
        "DDP" if ddp.setting == 1 else f"DDP, accumulating {ddp.setting} batches": ddp,
        f"DDP with the PowerSGD hook of rank {hook.setting}": hook,
        **{f'`"{method.name}"`': method for method in ADVISED},
        '`"slow_link"`, with the whole batch on each machine': Method(KEPT),
    }
    rows = [[title, *(_text(job, method, link) for link in LINKS)] for title, method in methods.items()]
    ranks = " and ".join(str(method.setting) for method in cells.tried(job, HOOK))
    columns = [JOBS[job].title, *map(str, LINKS)]
    return tables.Table(columns, rows, f"{COMMAND} {job}", HARDWARE, f"one run each; the hook tried rank {ranks}")


def figure() -> Any:
    """The held-out loss after each epoch against the seconds, for the runs of the headline."""
    from matplotlib.figure import Figure

    drawn = Figure(figsize=(10, 3.2), layout="constrained")
    # DDP has no curve, since its time is extended from a few steps.
    styles = {ALONE: ("0.0", "o-"), HOOK: ("0.6", "s--"), OURS.name: ("C0", "D-")}
    for axes, job in zip(drawn.subplots(1, len(MAIN_JOBS)), MAIN_JOBS, strict=True):
        for title, method in _compared(job).items():
            if method.name in styles and (result := shown(job, method)):
                color, style = styles[method.name]
                axes.plot(*zip(*result["curve"], strict=True), style, color=color, label=title.replace("`", ""))
        axes.set(title=JOBS[job].title, xlim=(0, None))
        axes.spines[["top", "right"]].set_visible(False)
    drawn.supylabel("held-out loss", fontsize="medium")
    drawn.supxlabel(f"seconds since the call of fit; {SLOW}", fontsize="medium")
    drawn.legend(*axes.get_legend_handles_labels(), loc="outside upper center", ncols=3, frameon=False)
    return drawn

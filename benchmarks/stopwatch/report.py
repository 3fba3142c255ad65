"""The tables and the figure of ``docs/_data/results/stopwatch.json``."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from statistics import median
from typing import Any

from benchmarks import tables
from benchmarks.stopwatch import cells
from benchmarks.stopwatch.cells import ADVISED, LINKS, OURS, SLOW
from benchmarks.stopwatch.fit import ALONE, DDP, HOOK, KEPT, LIMIT, Method
from benchmarks.stopwatch.jobs import JOBS, QUICK
from benchmarks.stopwatch.machines import Link

COMMAND = "python -m benchmarks.stopwatch"
HARDWARE = "two emulated machines, each with one core of an AMD EPYC or an Intel Xeon"
IMAGE = tables.DOCS / "images" / "stopwatch.png"
MAIN_JOBS = [job for job in JOBS if job != QUICK]
_MISSING = "not measured"


def _text(job: str, method: Method, link: Link, seeds: Collection[int] = cells.SEEDS) -> str:
    """Return the medians of the seconds, the held-out loss and the accuracy."""
    results = [result for seed, result in cells.results(job, method, link).items() if seed in seeds]
    if not results:
        return _MISSING
    seconds, loss, accuracy = (median(each[figure] for each in results) for figure in ("seconds", "loss", "accuracy"))
    return f"{seconds:.0f} s ({loss:.2f}, {accuracy:.0f} %)"


def _spread(jobs: Iterable[str]) -> str:
    seeds = max(len(cells.results(job, OURS, SLOW)) for job in jobs)
    return f"medians of up to {seeds} seeds" if seeds > 1 else "one run each"


def _compared(job: str) -> dict[str, Method]:
    return {
        "one machine": Method(ALONE),
        "two, with torch's PowerSGD hook": cells.best(job, HOOK),
        'two, with `"slow_link"`': OURS,
    }


def headline() -> tables.Table:
    """The three jobs on one machine, and on two behind the slow link."""
    rows = [[title, *(_text(job, _compared(job)[title], SLOW) for job in MAIN_JOBS)] for title in _compared(QUICK)]
    columns = [str(SLOW), *(JOBS[job].title for job in MAIN_JOBS)]
    return tables.Table(columns, rows, COMMAND, HARDWARE, _spread(MAIN_JOBS))


def ratios() -> tables.Table:
    """``slow_link`` behind the slow link, against one machine, the limit and the hook."""
    rows = []
    for job in JOBS:
        step = median(result["median step"] for result in cells.results(job, Method(LIMIT), SLOW).values())
        figures = [
            cells.ratio(job, "seconds", Method(ALONE), OURS),
            cells.ratio(job, "seconds", cells.best(job, HOOK), OURS),
            cells.ratio(job, "seconds", OURS, Method(LIMIT)),
            cells.ratio(job, "loss", OURS, Method(ALONE)),
        ]
        texts = [_MISSING if figure is None else f"{figure:.2f}" for figure in figures]
        rows.append([JOBS[job].title, f"{step:.2f} s", *texts])
    columns = ["job", "a step computes for", "speed against one machine", "speed against the hook"]
    columns += ["time against the limit", "loss against one machine"]
    return tables.Table(columns, rows, COMMAND, HARDWARE, _spread(JOBS))


def times(job: str = "resnet") -> tables.Table:
    """The seconds, the held-out loss and the accuracy of each method on each link, with the seed that all have."""
    ddp, hook = cells.best(job, DDP), cells.best(job, HOOK)
    methods = {
        "one machine": Method(ALONE),
        "the limit": Method(LIMIT),
        "DDP" if ddp.setting == 1 else f"DDP, accumulating {ddp.setting} batches": ddp,
        f"DDP with the PowerSGD hook of rank {hook.setting}": hook,
        **{f'`"{method.name}"`': method for method in ADVISED},
        '`"slow_link"`, with the whole batch on each machine': Method(KEPT),
    }
    rows = [
        [title, *(_text(job, method, link, cells.SEEDS[:1]) for link in LINKS)] for title, method in methods.items()
    ]
    ranks = " and ".join(str(method.setting) for method in cells.tried(job, HOOK))
    columns = [JOBS[job].title, *map(str, LINKS)]
    return tables.Table(columns, rows, f"{COMMAND} {job}", HARDWARE, f"one run each; the hook tried rank {ranks}")


def figure() -> Any:
    """The held-out loss after each epoch against the seconds, behind the slow link and with the first seed."""
    from matplotlib.figure import Figure

    drawn = Figure(figsize=(10, 3.2), layout="constrained")
    styles = (("0.0", "o-"), ("0.6", "s--"), ("C0", "D-"))
    for axes, job in zip(drawn.subplots(1, len(MAIN_JOBS)), MAIN_JOBS, strict=True):
        for (title, method), (color, style) in zip(_compared(job).items(), styles, strict=True):
            curve = cells.results(job, method, SLOW)[cells.SEEDS[0]]["curve"]
            axes.plot(*zip(*curve, strict=True), style, color=color, label=title.replace("`", ""))
        axes.set(title=JOBS[job].title, xlim=(0, None))
        axes.spines[["top", "right"]].set_visible(False)
    drawn.supylabel("held-out loss", fontsize="medium")
    drawn.supxlabel(f"seconds since the call of fit; {SLOW}", fontsize="medium")
    drawn.legend(*axes.get_legend_handles_labels(), loc="outside upper center", ncols=3, frameon=False)
    return drawn

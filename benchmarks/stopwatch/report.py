"""The tables and the figure of ``docs/_data/results/stopwatch.json``."""

from __future__ import annotations

from functools import partial
from typing import Any

from benchmarks import tables
from benchmarks.stopwatch import cells
from benchmarks.stopwatch.cells import ADVISED, DDP, LINKS, Cell
from benchmarks.stopwatch.fit import ACCUMULATED, ALONE, ALONE_WITH_RULE, HOOK, Method
from benchmarks.stopwatch.jobs import JOBS

COMMAND = "python -m benchmarks.stopwatch"
HARDWARE = "two emulated machines, each with one core of an AMD EPYC (Zen 5)"
IMAGE = tables.DOCS / "images" / "stopwatch.png"
_ALONE = {
    "one machine, as many steps": Method(ALONE),
    'one machine with `"slow_link"`, as many steps': Method(ALONE_WITH_RULE),
    "one machine, as many samples": Method(ALONE, 2),
}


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
    return f"{cell.seconds:.0f} s ({cell.loss:.2f}, {cell.accuracy:.0f} %)"


def times(job: str) -> tables.Table:
    """The seconds, the held-out loss and the accuracy of each method on each link."""
    body: list[list[object]] = []
    for title, method in _ALONE.items():
        body.append([title, *[_text(cells.cell(job, method, None))] * len(LINKS)])
    for title, method in rows(job).items():
        body.append([title, *(_text(cells.cell(job, method, link)) for link in LINKS)])
    spread = "one run each"
    if any(fit.run > 1 and fit.result for fit in cells.fits(job)):
        spread = "medians of three runs for `slow_link` and `adaptive_ddp` below 1,000 Mbit/s and for the first row, else one run"
    spread += f"; below 1,000 Mbit/s, the times of DDP without a hook are extrapolated from the fastest of {cells.SHORT} steps"
    return tables.Table([JOBS[job].title, *map(str, LINKS)], body, f"{COMMAND} {job}", HARDWARE, spread)


resnet = partial(times, "resnet")
minilm = partial(times, "minilm")
llama = partial(times, "llama")


def figure() -> Any:
    """The seconds of each method over the links."""
    from matplotlib.figure import Figure

    drawn = Figure(figsize=(10, 3.6), layout="constrained")
    names = ("DDP", "DDP with accumulation", "PowerSGD hook", *ADVISED)
    styles = (("0.7", "v--"), ("0.45", "^--"), ("0.0", "s--"), ("C1", "D-"), ("C0", "o-"), ("C2", "x-"))
    ticks = [f"{link.mbit:,}" + (f"\n{link.round_trip} ms" if link.round_trip else "") for link in LINKS]
    for axes, job in zip(drawn.subplots(1, len(JOBS), sharey=True), JOBS, strict=True):
        few, many = (cells.cell(job, Method(ALONE, multiple), None) for multiple in (1, 2))
        assert few is not None
        assert many is not None
        axes.axhspan(
            few.seconds, many.seconds, color="0.93", label="one machine, from as many steps to as many samples"
        )
        for name, method, (color, style) in zip(names, rows(job).values(), styles, strict=True):
            seconds = [found and found.seconds for found in (cells.cell(job, method, link) for link in LINKS)]
            axes.plot(ticks, seconds, style, color=color, label=name)
        axes.set(title=JOBS[job].title, yscale="log")
        axes.set_yticks([20, 50, 100, 200, 500, 1000], ["20", "50", "100", "200", "500", "1,000"])
        axes.spines[["top", "right"]].set_visible(False)
    drawn.supylabel("seconds of a whole fit", fontsize="medium")
    drawn.supxlabel("Mbit/s between two machines, and round trip", fontsize="medium")
    drawn.legend(*axes.get_legend_handles_labels(), loc="outside upper center", ncols=4, frameon=False)
    return drawn

"""Put the clock on the stored steps, and draw the tables and the figure."""

from __future__ import annotations

import functools
import json
from dataclasses import asdict, dataclass
from statistics import fmean, stdev
from typing import Any

from benchmarks import tables
from benchmarks.same_loss.clock import LINKS
from benchmarks.same_loss.jobs import JOBS
from benchmarks.same_loss.methods import FREE, TITLES, options
from benchmarks.same_loss.runs import Setting, validation_interval
from benchmarks.support.published import SIMULATED, THREE_SEEDS

COMMAND = "python -m benchmarks.same_loss"
DRAWN_LINK = 4
_COLORS = {"ddp": "0.65", "fp16": "0.4", "powersgd": "0.0", "fast_gossip": "C2", "adaptive": "C1", "slow_link": "C0"}


@dataclass(frozen=True)
class Timed:
    """The stored runs of a setting, with the time of its step on a link."""

    setting: Setting
    runs: dict[str, Any]
    step_time: float

    @property
    def time(self) -> float:
        """The mean time to the target, in passes."""
        return self.step_time * fmean(self.runs["steps"])


@functools.cache
def fastest(job: str, link: float, method: str) -> Timed:
    """Return the best option of a row."""
    results = tables.stored("same_loss")
    timed = [
        Timed(option.setting, results[f"{job}: {option.setting.name}"], option.step_time(JOBS[job], link))
        for option in options(JOBS[job], link)[method]
    ]
    return min(timed, key=lambda each: each.time)


def ratio(job: str, link: float, method: str) -> float:
    """Return the time of a row against the best free one."""
    return fastest(job, link, method).time / min(fastest(job, link, free).time for free in FREE)


def times() -> tables.Table:
    """The time of each method on each link."""
    rows = []
    for method, title in TITLES.items():
        rows.append([title, *(" / ".join(f"{ratio(job, link, method):.2f}" for job in JOBS) for link in LINKS)])
    columns = ["steps that sending the model takes", *(f"{link:g}" for link in LINKS)]
    return tables.Table(columns, rows, COMMAND, f"{SIMULATED}, and a modelled clock", "means of three seeds")


def steps() -> tables.Table:
    """The steps of each setting."""
    results = tables.stored("same_loss")
    rows = []
    for setting in sorted({key.partition(": ")[2] for key in results}):
        rows.append([setting, *(_steps_cell(results.get(f"{job}: {setting}")) for job in JOBS)])
    columns = ["setting", *(f"{job.title}, to {job.target:g}" for job in JOBS.values())]
    return tables.Table(columns, rows, COMMAND, SIMULATED, f"{THREE_SEEDS}, with the learning rate in brackets")


def _steps_cell(runs: dict[str, Any] | None) -> str:
    if runs is None:
        return ""
    return f"{fmean(runs['steps']):.0f} ± {stdev(runs['steps']):.0f} ({runs['lr']:g})"


def figure() -> Any:
    """The loss over time on one link. Each method shows the seed with its median time."""
    from matplotlib.figure import Figure

    drawn = Figure(figsize=(10, 3.2), layout="constrained")
    for axes, (name, job) in zip(drawn.subplots(1, len(JOBS)), JOBS.items(), strict=True):
        for method, color in _COLORS.items():
            timed = fastest(name, DRAWN_LINK, method)
            seeds = sorted(zip(timed.runs["steps"], timed.runs["losses"], strict=True))
            last, losses = seeds[len(seeds) // 2]
            interval = validation_interval(job, timed.setting)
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
    drawn = {"times": asdict(times()), "steps": asdict(steps())}
    (tables.RESULTS / "same_loss_tables.json").write_text(json.dumps(drawn, indent=1) + "\n")
    figure().savefig(tables.DOCS / "images" / "same_loss.png", dpi=130)
    tables.write([tables.DOCS / "measurements" / "same_loss.md"])

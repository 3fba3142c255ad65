"""The result of :func:`compare`, and its files."""

from __future__ import annotations

import csv
import math
import statistics
import textwrap
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from typing_extensions import override

from lightning_dopt._utils.patch import patch
from lightning_dopt.comparison import spread
from lightning_dopt.comparison.results import Sweep, Trial
from lightning_dopt.comparison.runs import Target
from lightning_dopt.comparison.task import TEST
from lightning_dopt.export.cells import spreadsheet_cell
from lightning_dopt_command import atomic

AXES = {"step": "steps", "bytes": "bytes per rank", "seconds": "seconds on the link"}


@dataclass(repr=False)
class Comparison(Sweep):
    """A sweep over distributed runs. Its points have ``step``, ``bytes``, ``seconds`` and the metrics of the validation."""

    notes: list[str] = field(default_factory=list)
    """Sentences about the task, and about how costs are counted."""
    descriptions: dict[str, str] = field(default_factory=dict)
    """The plan or the strategy of each method."""
    _digits = 4  # the losses of language models differ in the third decimal

    @override
    def table(self, *also: str) -> tuple[list[str], list[list[str]]]:
        further = list(AXES)
        if any(TEST + self.metric in point for trial in self.trials for point in trial.curve[-1:]):
            further.insert(0, TEST + self.metric)
        if isinstance(self.score, Target):
            further.insert(0, self.metric)
        columns, rows = super().table(*dict.fromkeys([*also, *further]))
        if isinstance(self.score, Target):
            columns[columns.index("score")] = f"{self.score.unit} to {self.score.value:g}"
        return columns, rows

    @override
    def text(self, *also: str) -> str:
        return "\n".join([super().text(*also), *self.notes])

    def figure(self, *, caption: bool = False) -> Any:
        """Return a figure of matplotlib with the metric against steps, bytes and time, and perhaps the :meth:`caption`."""
        from matplotlib.figure import Figure

        figure = Figure(figsize=(10, 3.8), layout="constrained")
        patch(figure, savefig=partial(_save_with_true_type, figure))
        panels = figure.subplots(1, len(AXES), sharey=True)
        for axes, (name, label) in zip(panels, AXES.items(), strict=True):
            self.draw(axes, name)
            axes.get_legend().remove()
            axes.set_xlabel(label)
            axes.label_outer()
            axes.grid(alpha=0.25)
            if _is_wide([x for line in axes.lines for x in line.get_xdata()[-1:] if x]):
                axes.set_xscale("log", nonpositive="mask")
        if _is_wide([y for line in panels[0].lines for y in line.get_ydata()]):
            panels[0].set_yscale("log")
            panels[0].yaxis.set_major_formatter("{x:g}")
            panels[0].yaxis.set_minor_formatter(_minor_label)
        figure.legend(handles=list(panels[0].lines), loc="outside upper center", ncols=3, frameon=False)
        if caption:
            figure.supxlabel(textwrap.fill(self.caption(), 160), fontsize=8)
        return figure

    def caption(self) -> str:
        """Return the sentences that a reader of the figure needs."""
        seeds = "One seed." if len(self.seeds) == 1 else f"Mean and range of {len(self.seeds)} seeds."
        return " ".join([seeds, *self.notes, *self._cautions()])

    def _cautions(self) -> list[str]:
        return [f"{doubt}." for doubt in self.doubts()]

    def save(self, folder: str | Path) -> None:
        """Write ``table.csv``, ``curves.csv`` and ``caption.txt``; with the extra ``report`` also the figure and a page."""
        folder = Path(folder)
        folder.mkdir(parents=True, exist_ok=True)
        _write_csv(folder / "table.csv", [self._summary(method) for method in self.grids])
        _write_csv(folder / "curves.csv", [row for trial in self.trials for row in self._rows(trial)])
        (folder / "caption.txt").write_text(f"{self.caption()}\n", encoding="utf-8")
        if _can_write(folder / "figure.pdf", "matplotlib"):
            self.figure().savefig(folder / "figure.pdf")
        if _can_write(folder / "report.html", "bokeh"):
            (folder / "report.html").write_text(self._page(), encoding="utf-8")

    def _summary(self, method: str) -> dict[str, Any]:
        runs = self.runs(method)
        diverged = sum(bool(run.diverged) for run in runs)
        row = {"method": method, **self.best(method), "at_edge": bool(self.edges(method))}
        row |= {"seeds": len(runs), "diverged_seeds": diverged}
        if isinstance(self.score, Target):
            row["seeds_at_target"] = sum(map(math.isfinite, self.scores(method)))
            row[f"{self.score.unit}_to_target"] = statistics.fmean(self.scores(method))
        if diverged:
            return row
        for name in (self.metric, *AXES, "sent", "upload", "round", TEST + self.metric):
            if values := [run.curve[-1][name] for run in runs if name in run.curve[-1]]:
                row |= {name: statistics.fmean(values), f"{name}_std": spread.deviation(values)}
        return row

    def _rows(self, trial: Trial) -> list[dict[str, Any]]:
        is_best = trial.setting == self.best(trial.method)
        run = {"method": trial.method, **trial.setting, "seed": trial.seed, "best": is_best, "diverged": trial.diverged}
        return [run | {name: point[name] for name in point if name not in run} for point in trial.curve or [{}]]

    def _page(self) -> str:
        # Importing the command line takes time, and it imports this module.
        from lightning_dopt.cli.report_page.page import Verdict, page
        from lightning_dopt.cli.report_page.run import LoggedRun, Series

        def logged(trial: Trial) -> LoggedRun:
            val, sent, seconds = (
                Series.of((int(point["step"]), point[name]) for point in trial.curve if name in point)
                for name in (self.metric, "bytes", "seconds")
            )
            return LoggedRun(
                self.label(trial.method), self.descriptions[trial.method], val=val, sent=sent, seconds=seconds
            )

        groups = [tuple(map(logged, self.runs(method))) for method in self.grids]
        verdict = Verdict(self.metric, *self.table(), [*self._cautions(), *self.notes])
        return page([replace(seeds[0], seeds=seeds) for seeds in groups], verdict=verdict)


def _save_with_true_type(figure: Any, *args: Any, **options: Any) -> None:
    """Publishers refuse the fonts of Type 3, which matplotlib embeds by default."""
    import matplotlib

    with matplotlib.rc_context({"pdf.fonttype": 42, "ps.fonttype": 42}):
        type(figure).savefig(figure, *args, **options)


def _is_wide(values: Sequence[float]) -> bool:
    """Return whether values need a logarithmic axis."""
    return bool(values) and 0 < 10 * min(values) < max(values)


def _minor_label(value: float, position: int) -> str:
    """Label a logarithmic axis at 2 and 5 too."""
    return f"{value:g}" if f"{value:e}"[0] in "25" else ""


def _can_write(file: Path, package: str) -> bool:
    if find_spec(package) is not None:
        return True
    file.unlink(missing_ok=True)  # it would show an earlier comparison
    warnings.warn(f"{file} is not written: pip install {package}, and run the comparison again", stacklevel=3)
    return False


def _write_csv(file: Path, rows: Sequence[Mapping[str, Any]]) -> None:
    columns = list(dict.fromkeys(name for row in rows for name in row))
    with atomic.replacing(file) as temporary, temporary.open("w", newline="", encoding="utf-8") as stream:
        writer = csv.writer(stream)
        writer.writerow(map(spreadsheet_cell, columns))
        writer.writerows([spreadsheet_cell(row.get(name)) for name in columns] for row in rows)

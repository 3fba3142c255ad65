"""The results of a sweep: the best setting of each method, a table, and curves with bands."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from numbers import Real
from typing import Any

from lightning_dopt.comparison import spread

Point = Mapping[str, float]
"""The measurements at one moment of a run, such as ``{"step": 10, "bytes": 4096, "loss": 0.7}``."""
Setting = dict[str, Any]
"""One value of each axis of a grid, such as ``{"lr": 0.1}``."""
Grid = Mapping[str, Sequence[Any]]

_DASHES = ("solid", "dashed", "dashdot")
"""Methods with equal curves would hide each other if all lines were solid."""


@dataclass(frozen=True)
class Trial:
    """One run of a method, with one setting and one seed."""

    method: str
    setting: Setting
    seed: int
    curve: list[dict[str, float]]
    """The points until the end, or until the run diverged."""
    diverged: str = ""
    """How the run diverged; empty if it did not."""


@dataclass(repr=False)
class Sweep:
    """All runs of :func:`sweep`. Printing it gives the table."""

    grids: Mapping[str, Grid]
    """The grid of each method, by its name."""
    seeds: list[int]
    tuning_seeds: list[int]
    """The seeds that choose the best setting."""
    metric: str
    mode: str = "min"
    score: Callable[[Sequence[Point]], float] | None = None
    limits: Grid = field(default_factory=dict)
    trials: list[Trial] = field(default_factory=list)
    _digits = 3

    def runs(self, method: str, setting: Setting | None = None) -> list[Trial]:
        """Return a method's runs with a setting, by default its best one."""
        if setting is None:
            setting = self.best(method)
        return [trial for trial in self.trials if trial.method == method and trial.setting == setting]

    def scores(self, method: str, setting: Setting | None = None) -> list[float]:
        """Return the score of each of :meth:`runs`. A diverged run has the worst score, which is infinite."""
        return [self.score_of(trial) for trial in self.runs(method, setting)]

    def score_of(self, trial: Trial) -> float:
        """Return the number by which a run is judged."""
        worst = math.inf if self.mode == "min" else -math.inf
        if trial.diverged:
            return worst
        value = trial.curve[-1][self.metric] if self.score is None else float(self.score(trial.curve))
        return worst if math.isnan(value) else value

    def best(self, method: str) -> Setting:
        """Return the setting with the best mean score, among those with the smallest share of diverged runs."""
        settings = [trial.setting for trial in self.trials if trial.method == method]
        if not settings:
            raise KeyError(f"{method!r} is none of the methods {', '.join(self.grids)}")
        return min(settings, key=lambda setting: self._order(method, setting))

    def _order(self, method: str, setting: Setting) -> tuple[float, float, int]:
        runs = self.runs(method, setting)
        diverged = sum(bool(trial.diverged) for trial in runs) / len(runs)
        total = sum(self.score_of(trial) for trial in runs if trial.seed in self.tuning_seeds)
        # Of equally good settings, one inside the grid needs no warning.
        return diverged, total if self.mode == "min" else -total, len(self._edges(method, setting))

    def edges(self, method: str) -> dict[str, str]:
        """Return the axes on which a method's best value is the ``"smallest"`` or the ``"largest"`` of several numbers."""
        return self._edges(method, self.best(method))

    def _edges(self, method: str, setting: Setting) -> dict[str, str]:
        found = {}
        for axis, values in self.grids[method].items():
            is_ordered = all(isinstance(value, Real) and not isinstance(value, bool) for value in values)
            if len(values) < 2 or not is_ordered or setting[axis] in self.limits.get(axis, ()):
                continue
            if setting[axis] == min(values):
                found[axis] = "smallest"
            elif setting[axis] == max(values):
                found[axis] = "largest"
        return found

    def doubts(self) -> list[str]:
        """Return a sentence for each reason to think that a method could do better than the table says."""
        found = []
        for method in self.grids:
            if any(trial.diverged for trial in self.runs(method)):
                found.append(f"{method}: every setting has diverged with some seed; try smaller learning rates")
            elif not all(map(math.isfinite, self.scores(method))):
                found.append(f"{method}: no setting has a finite score with all seeds; try longer runs")
            else:
                for axis, end in self.edges(method).items():
                    best = described({axis: self.best(method)[axis]})
                    found.append(f"{method}: its best {best} is the {end} of the grid; add values beyond it")
        return found

    def table(self, *also: str) -> tuple[list[str], list[list[str]]]:
        """Return the columns, and a row of text for each method. ``also`` names further values of the curves' last points."""
        axes = list(dict.fromkeys(axis for grid in self.grids.values() for axis in grid))
        has_diverged = any(trial.diverged for trial in self.trials)
        columns = ["method", *axes, self.metric if self.score is None else "score", *also]
        if has_diverged:
            columns.append("diverged")
        rows = []
        for method in self.grids:
            runs = self.runs(method)
            row = [method, *(self._best_value(method, axis) for axis in axes)]
            row.append(spread.cell(["diverged" if run.diverged else self.score_of(run) for run in runs], self._digits))
            for name in also:
                row.append(spread.cell(["-" if run.diverged else run.curve[-1].get(name, "-") for run in runs]))
            if has_diverged:
                diverged = [bool(trial.diverged) for trial in self.trials if trial.method == method]
                row.append(f"{sum(diverged)} of {len(diverged)}")
            rows.append(row)
        return columns, rows

    def _best_value(self, method: str, axis: str) -> str:
        value = _short(self.best(method).get(axis, ""))
        return f"{value} (edge)" if axis in self.edges(method) else value

    def text(self, *also: str) -> str:
        """Return :meth:`table` for a terminal."""
        return f"{spread.aligned(*self.table(*also))}\n({spread.about_seeds(len(self.seeds))})"

    def __repr__(self) -> str:
        return self.text()

    def band(self, method: str, x: str = "step", y: str | None = None) -> spread.Band:
        """Return a method's mean curve at its best setting, with the range of the seeds. It ends where a seed has diverged."""
        name = y or self.metric
        curves = [run.curve for run in self.runs(method)]
        return spread.band([[(p[x], p[name]) for p in curve if x in p and name in p] for curve in curves])

    def draw(
        self,
        axes: Any,
        x: str = "step",
        y: str | None = None,
        *,
        methods: Sequence[str] | None = None,
        color: Callable[[str], str] | None = None,
    ) -> None:
        """Draw the :meth:`band` of each method, with labels and a legend.

        Args:
            axes: Axes of matplotlib.
            x: Name of the horizontal value in the curves' points.
            y: Name of the vertical value; by default the metric.
            methods: The methods to draw; by default all.
            color: Returns the color for a method's name.
        """
        for method in methods or self.grids:
            place = list(self.grids).index(method)
            drawn = self.band(method, x, y)
            shade = f"C{place}" if color is None else color(method)
            dash = _DASHES[place % len(_DASHES)]
            marker = "o" if len(drawn.x) == 1 else None  # a method with one round has no line
            axes.plot(drawn.x, drawn.mean, color=shade, linestyle=dash, marker=marker, label=self.label(method))
            axes.fill_between(drawn.x, drawn.low, drawn.high, color=shade, alpha=0.18, linewidth=0)
        axes.set(xlabel=x, ylabel=y or self.metric)
        axes.legend(fontsize="small")

    def label(self, method: str) -> str:
        """Return a method's name with its best setting, for a legend."""
        if any(run.diverged for run in self.runs(method)):
            return f"{method} (diverged)"
        best = self.best(method)
        return f"{method} ({described(best)})" if best else method


def described(setting: Setting) -> str:
    """Format a setting: ``lr=0.1, p=0.5``."""
    return ", ".join(f"{axis}={_short(value)}" for axis, value in setting.items())


def _short(value: object) -> str:
    return f"{value:.4g}" if isinstance(value, float) else str(value)

"""Run each method with each setting of a grid and each seed. What a run is, is up to the caller."""

from __future__ import annotations

import itertools
import math
import sys
import time
import warnings
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

import torch

from lightning_dopt._utils.checks import check_choice, check_int, did_you_mean
from lightning_dopt.comparison.records import Records
from lightning_dopt.comparison.results import Grid, Point, Setting, Sweep, Trial, described
from lightning_dopt.errors import RefusalError
from lightning_dopt_command.units import as_clock


class TuningWarning(UserWarning):
    """A method may do better with a setting outside the grid."""


def sweep(
    run: Callable[..., Iterable[Point]],
    methods: Iterable[str],
    grid: Grid,
    seeds: int | Sequence[int] = 3,
    *,
    metric: str = "loss",
    mode: Literal["min", "max"] = "min",
    score: Callable[[Sequence[Point]], float] | None = None,
    own_axes: Mapping[str, Grid] | None = None,
    limits: Grid | None = None,
    tuning_seeds: int | None = None,
    folder: str | Path | None = None,
    depends_on: Callable[[str], Any] | None = None,
    progress: bool = True,
) -> Sweep:
    """Tune several methods on the same grid, and warn if a best value lies at its edge.

    Args:
        run: Called as ``run(method, seed, **setting)`` after torch is seeded. Returns or yields the points of a curve, such as
            ``{"step": 10, "loss": 0.7}``. A run has diverged if its metric is not finite, or if it raises ``FloatingPointError``.
        methods: The names of the methods.
        grid: The values of each axis, such as ``{"lr": [0.01, 0.1, 1.0]}``.
        seeds: The seeds, or their number.
        metric: The value of the last point by which a run is judged.
        mode: Whether the smallest or the largest score is the best.
        score: Judges a run by its whole curve instead, such as by the steps until a target.
        own_axes: Further axes of single methods, by method, for options that the others do not have.
        limits: Values that an axis cannot go beyond, such as ``{"p": [1.0]}``. They are no edge.
        tuning_seeds: Run the grid with only so many of the seeds, and the best setting with all.
        folder: Keeps finished runs, which a later call does not repeat.
        depends_on: Returns all else that decides the runs of a method, such as the number of steps, or a function of the
            setting that does. ``folder`` needs it.
        progress: Print a line for each run to the standard error.

    Raises:
        ValueError: no methods, values or seeds, or repeated ones; a curve without the metric.
    """
    check_choice("sweep", "mode", mode, ("min", "max"))
    grids = _grids(distinct("sweep", "methods", methods), grid, own_axes or {})
    seeds = listed_seeds("sweep", seeds)
    if tuning_seeds is not None:
        check_int("sweep", "tuning_seeds", tuning_seeds, 1)
    records = {}
    if folder is not None:
        if depends_on is None:
            raise RefusalError(f"sweep(folder='{folder}'): needs depends_on, to tell when stored runs are out of date")
        records = {method: Records(Path(folder), method, depends_on(method), metric) for method in grids}
    result = Sweep(grids, seeds, seeds[:tuning_seeds], metric, mode, score, limits or {})
    _Runner(run, result, records, progress).run_all()
    for doubt in result.doubts():
        warnings.warn(doubt, TuningWarning, stacklevel=2)
    return result


def listed_seeds(owner: str, seeds: int | Sequence[int]) -> list[int]:
    """Return the seeds, given them or their number."""
    if not isinstance(seeds, Iterable):
        return list(range(check_int(owner, "seeds", seeds, 1)))
    return [check_int(owner, "seeds", seed, 0) for seed in distinct(owner, "seeds", seeds)]


def distinct(owner: str, option: str, values: Iterable[Any]) -> list[Any]:
    """Return the values as a list, if there are some and none is repeated."""
    is_list = isinstance(values, Iterable) and not isinstance(values, str)
    listed = list(values) if is_list else []
    if not listed or any(listed.count(value) > 1 for value in listed):
        raise RefusalError(f"{owner}({option}={values!r}): must be a list of one or more different values")
    return listed


def _grids(methods: list[str], grid: Grid, own_axes: Mapping[str, Grid]) -> dict[str, Grid]:
    for method, axes in own_axes.items():
        if method not in methods:
            raise RefusalError(f"sweep(own_axes={{{method!r}: ...}}): {did_you_mean(method, methods)}")
        if shared := [axis for axis in axes if axis in grid]:
            raise RefusalError(f"sweep(own_axes={{{method!r}: ...}}): all methods share {shared[0]}; widen the grid")
    grids: dict[str, Grid] = {}
    for method in methods:
        axes = {**grid, **own_axes.get(method, {})}
        grids[method] = {axis: distinct("sweep", axis, values) for axis, values in axes.items()}
    return grids


def _settings(grid: Grid) -> list[Setting]:
    return [dict(zip(grid, values, strict=True)) for values in itertools.product(*grid.values())]


class _Runner:
    """Fills a sweep with its trials."""

    def __init__(
        self, run: Callable[..., Iterable[Point]], result: Sweep, records: Mapping[str, Records], progress: bool
    ) -> None:
        self.run = run
        self.result = result
        self.records = records
        self.progress = progress
        self.settings = {method: _settings(grid) for method, grid in result.grids.items()}
        self.later_seeds = result.seeds[len(result.tuning_seeds) :]
        self.total = sum(
            len(each) * len(result.tuning_seeds) + len(self.later_seeds) for each in self.settings.values()
        )
        self.durations: list[float] = []

    def run_all(self) -> None:
        # The methods take turns, so that one that cannot run fails early.
        for seed in self.result.tuning_seeds:
            for settings in itertools.zip_longest(*self.settings.values()):
                for method, setting in zip(self.settings, settings, strict=True):
                    if setting is not None:
                        self._add(method, setting, seed)
        for method in self.settings:
            # If the best setting diverges with a later seed, the next one takes its place.
            while len(self.result.runs(method)) < len(self.result.seeds):
                best = self.result.best(method)
                for seed in self.later_seeds:
                    self._add(method, best, seed)

    def _add(self, method: str, setting: Setting, seed: int) -> None:
        records = self.records.get(method)
        stored = None if records is None else records.read(setting, seed)
        trial = stored or self._measure(method, setting, seed)
        if records is not None and stored is None:
            records.write(trial)
        self.result.trials.append(trial)
        if self.progress:
            print(self._line(trial, stored is not None), file=sys.stderr, flush=True)

    def _measure(self, method: str, setting: Setting, seed: int) -> Trial:
        metric = self.result.metric
        curve = []
        diverged = ""
        started = time.monotonic()
        torch.manual_seed(seed)
        try:
            for point in self.run(method, seed, **setting):
                if metric not in point:
                    raise RefusalError(f"sweep(metric={metric!r}): {did_you_mean(metric, point)}")
                if not math.isfinite(point[metric]):
                    raise FloatingPointError(f"{metric} is {float(point[metric])}")
                curve.append({name: float(value) for name, value in point.items()})
        except FloatingPointError as error:
            diverged = str(error) or "not finite"
        if not curve and not diverged:
            raise RefusalError(f"sweep(run=...): gave no points for {method}; it must return or yield dictionaries")
        self.durations.append(time.monotonic() - started)
        return Trial(method, setting, seed, curve, diverged)

    def _line(self, trial: Trial, is_stored: bool) -> str:
        done = len(self.result.trials)
        name = ", ".join(filter(None, [trial.method, described(trial.setting), f"seed {trial.seed}"]))
        outcome = f"diverged, {trial.diverged}" if trial.diverged else f"{self.result.score_of(trial):.4g}"
        line = f"[{done}/{max(done, self.total)}] {name}: {outcome}"
        if is_stored:
            return f"{line} (stored)"
        left = max(0, self.total - done) * sum(self.durations) / len(self.durations)
        return f"{line} ({as_clock(left)} left)"

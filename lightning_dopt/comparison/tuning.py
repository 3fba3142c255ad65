"""Run each method with each setting of a grid and each seed. What a run is, is up to the caller."""

from __future__ import annotations

import itertools
import math
import sys
import time
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import BrokenExecutor, Executor, ThreadPoolExecutor, as_completed
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import torch

from lightning_dopt._utils.checks import check_choice, check_int, did_you_mean
from lightning_dopt.comparison.records import Records
from lightning_dopt.comparison.results import Grid, Point, Setting, Sweep, Trial, described
from lightning_dopt.errors import RefusalError
from lightning_dopt_command.units import as_clock

_Run = tuple[str, Setting, int]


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
    executor: Executor | None = None,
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
        executor: Runs several at a time, each in a process. The run of a worker that dies is repeated once.

    Raises:
        ValueError: no methods, values or seeds, or repeated ones; a curve without the metric.
    """
    check_choice("sweep", "mode", mode, ("min", "max"))
    if isinstance(executor, ThreadPoolExecutor):
        raise RefusalError("sweep(executor=...): threads would share their random numbers; use processes")
    grids = grids_of(distinct("sweep", "methods", methods), grid, own_axes or {})
    seeds = listed_seeds("sweep", seeds)
    if tuning_seeds is not None:
        check_int("sweep", "tuning_seeds", tuning_seeds, 1)
    records = {}
    if folder is not None:
        if depends_on is None:
            raise RefusalError(f"sweep(folder='{folder}'): needs depends_on, to tell when stored runs are out of date")
        records = {method: Records(Path(folder), method, depends_on(method), metric) for method in grids}
    result = Sweep(grids, seeds, seeds[:tuning_seeds], metric, mode, score, limits or {})
    _Runner(run, result, records, progress, executor).run_all()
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


def grids_of(methods: list[str], grid: Grid, own_axes: Mapping[str, Grid]) -> dict[str, Grid]:
    """Return the common axes and the own ones of each method."""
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


def settings_of(grid: Grid) -> list[Setting]:
    """Return all combinations of values."""
    return [dict(zip(grid, values, strict=True)) for values in itertools.product(*grid.values())]


@dataclass(eq=False, repr=False)
class _Runner:
    """Fills a sweep with its trials."""

    run: Callable[..., Iterable[Point]]
    result: Sweep
    records: Mapping[str, Records]
    progress: bool
    executor: Executor | None

    def __post_init__(self) -> None:
        self.settings = {method: settings_of(grid) for method, grid in self.result.grids.items()}
        self.later_seeds = self.result.seeds[len(self.result.tuning_seeds) :]
        self.total = sum(
            len(each) * len(self.result.tuning_seeds) + len(self.later_seeds) for each in self.settings.values()
        )
        self.done = 0
        self.measured = 0
        self.started = time.monotonic()

    def run_all(self) -> None:
        result = self.result
        runs: list[_Run] = []
        # The methods take turns, so that one that cannot run fails early.
        for seed in result.tuning_seeds:
            for settings in itertools.zip_longest(*self.settings.values()):
                pairs = zip(self.settings, settings, strict=True)
                runs += [(method, setting, seed) for method, setting in pairs if setting is not None]
        # If the best setting diverges with a later seed, the next one takes its place.
        while runs:
            self._add(runs)
            unfinished = [method for method in self.settings if len(result.runs(method)) < len(result.seeds)]
            runs = [(method, result.best(method), seed) for method in unfinished for seed in self.later_seeds]

    def _add(self, runs: list[_Run]) -> None:
        trials: dict[int, Trial] = {}
        maybe_stored = runs if self.records else ()
        for place, (method, setting, seed) in enumerate(maybe_stored):
            if stored := self.records[method].read(setting, seed):
                trials[place] = stored
                self._report(stored, is_stored=True)
        missing = {place: run for place, run in enumerate(runs) if place not in trials}
        new_trials = self._here(missing) if self.executor is None else self._elsewhere(self.executor, missing)
        for place, trial in new_trials:
            if self.records:
                self.records[trial.method].write(trial)
            trials[place] = trial
            self._report(trial, is_stored=False)
        self.result.trials += [trials[place] for place in sorted(trials)]

    def _here(self, runs: Mapping[int, _Run]) -> Iterator[tuple[int, Trial]]:
        for place, run in runs.items():
            yield place, _measure(self.run, self.result.metric, *run)

    def _elsewhere(
        self, executor: Executor, runs: Mapping[int, _Run], repeats: bool = True
    ) -> Iterator[tuple[int, Trial]]:
        places = {executor.submit(_in_worker, self.run, self.result.metric, *run): at for at, run in runs.items()}
        lost: dict[int, BrokenExecutor] = {}
        try:
            for future in as_completed(places):
                try:
                    trial, messages = future.result()
                except BrokenExecutor as error:
                    lost[places[future]] = error
                    continue
                for message in messages:
                    warnings.warn(message, stacklevel=1)
                yield places[future], trial
        finally:
            for future in places:
                future.cancel()
        if lost:
            names = "; ".join(_name(*runs[place]) for place in lost)
            if not repeats:
                raise RefusalError(
                    f"a worker has died twice in {names}; if it lacks memory, run fewer at a time"
                ) from lost[min(lost)]
            warnings.warn(f"a worker has died, so this is repeated: {names}", stacklevel=1)
            yield from self._elsewhere(executor, {place: runs[place] for place in lost}, repeats=False)

    def _report(self, trial: Trial, is_stored: bool) -> None:
        self.done += 1
        self.measured += not is_stored
        if self.progress:
            print(self._line(trial, is_stored), file=sys.stderr, flush=True)

    def _line(self, trial: Trial, is_stored: bool) -> str:
        done = self.done
        name = _name(trial.method, trial.setting, trial.seed)
        outcome = f"diverged, {trial.diverged}" if trial.diverged else f"{self.result.score_of(trial):.4g}"
        line = f"[{done}/{max(done, self.total)}] {name}: {outcome}"
        if is_stored:
            return f"{line} (stored)"
        left = max(0, self.total - done) * (time.monotonic() - self.started) / self.measured
        return f"{line} ({as_clock(left)} left)"


def _name(method: str, setting: Setting, seed: int) -> str:
    return ", ".join(filter(None, [method, described(setting), f"seed {seed}"]))


def _in_worker(*arguments: Any) -> tuple[Trial, list[str]]:
    """Also return the warnings, which the user would not see on another machine."""
    with warnings.catch_warnings(record=True) as caught:
        return _measure(*arguments), [str(warning.message) for warning in caught]


def _measure(run: Callable[..., Iterable[Point]], metric: str, method: str, setting: Setting, seed: int) -> Trial:
    curve = []
    diverged = ""
    torch.manual_seed(seed)
    try:
        for point in run(method, seed, **setting):
            if metric not in point:
                raise RefusalError(f"sweep(metric={metric!r}): {did_you_mean(metric, point)}")
            if not math.isfinite(point[metric]):
                raise FloatingPointError(f"{metric} is {float(point[metric])}")
            curve.append({name: float(value) for name, value in point.items()})
    except FloatingPointError as error:
        diverged = str(error) or "not finite"
    if not curve and not diverged:
        raise RefusalError(f"sweep(run=...): gave no points for {method}; it must return or yield dictionaries")
    return Trial(method, setting, seed, curve, diverged)

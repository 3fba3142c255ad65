"""The runs of a comparison: on which ranks and for how many steps each method trains, and which metric judges it."""

from __future__ import annotations

import re
import sys
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from math import isfinite
from typing import Any

from lightning_dopt._utils.checks import did_you_mean
from lightning_dopt.comparison.budget import Budget
from lightning_dopt.comparison.costs import COSTS
from lightning_dopt.comparison.limits import NeedsRealRanks
from lightning_dopt.comparison.real import on_real_ranks
from lightning_dopt.comparison.records import Records
from lightning_dopt.comparison.results import Trial
from lightning_dopt.comparison.simulated import on_simulated_ranks
from lightning_dopt.comparison.task import Job, Task
from lightning_dopt.errors import RefusalError

LOSS = "loss"
"""The name of the validation loss in the results, whatever the module calls it."""
REAL = "real_ranks"
"""The entry of a point that is 1 if processes have measured it."""


@dataclass
class Runs:
    """Trains the methods of a task. The fields are the arguments of :func:`compare`."""

    task: Task
    strategies: Mapping[str, Any]
    budget: Budget
    metric: str
    count: str
    progress: bool
    real: set[str] = field(default_factory=set)
    """The methods that run on real ranks."""
    steps: dict[str, int] = field(default_factory=dict)
    _told: set[str] = field(default_factory=set)

    def use_real_ranks(self, method: str, reason: str) -> None:
        """Stop simulating a method, and say why."""
        self.real.add(method)
        print(f"{method}: runs on {self.task.ranks} real ranks, because {reason}", file=sys.stderr, flush=True)

    def set_steps(self, method: str, lr: float | None, records: Records | None) -> None:
        """Find the number of steps that a method can afford."""
        if not self.budget.costs:
            assert self.budget.steps is not None
            self.steps[method] = self.budget.steps
            return
        setting = {"lr": lr, "budget": self.budget}
        trial = None if records is None else records.read(setting, 0)
        if trial is None:
            if self.progress:
                print(f"{method}: counting the steps within {self.budget}", file=sys.stderr, flush=True)
            with self._named(method):
                warnings.simplefilter("ignore")  # they would be about the length of the trial runs
                steps = self.budget.affordable_steps(lambda steps: self._trial_run(method, lr, steps))
            trial = Trial(method, setting, 0, [{"step": steps}])
            if records is not None:
                records.write(trial)
        self.steps[method] = int(trial.curve[0]["step"])

    def _trial_run(self, method: str, lr: float | None, steps: int) -> list[dict[str, float]]:
        job = Job(replace(self.task, validations=1), self.strategies[method], lr, 0, steps)
        points, error = self._train(method, job)
        if error is not None and not (points and self.budget.spent(points[-1]) > 1):
            raise RefusalError(f"diverges before it has spent {self.budget}; add a smaller lr, or set only steps")
        return points

    def curve(self, method: str, seed: int, lr: float | None = None) -> Iterator[dict[str, float]]:
        """Yield the validations of one run that lie within the budget."""
        with self._named(method):
            points, error = self._train(method, Job(self.task, self.strategies[method], lr, seed, self.steps[method]))
            validated = [point for point in points if self.metric in point]
            if not validated and error is None:
                raise RefusalError("validation_step logs no metric; add self.log('val_loss', loss)")
            within = [point for point in validated if self.budget.spent(point) <= 1]
            if len(within) < len(validated):
                warnings.warn(
                    "its costs vary, so some runs count only until their last validation within the budget",
                    stacklevel=1,
                )
            if not within and error is None:
                raise RefusalError(f"a run exceeds {self.budget} before its first validation; raise validations")
        yield from within
        if error is not None:
            raise error

    def _train(self, method: str, job: Job) -> tuple[list[dict[str, float]], FloatingPointError | None]:
        """Return the points of all steps, and the error if the run has diverged."""
        is_real = method in self.real
        run = on_real_ranks if is_real else on_simulated_ranks
        points = []
        try:
            for point in run(job):
                points.append(self._completed(point) | {REAL: float(is_real)})
                if not isfinite(points[-1].get(self.metric, 0.0)):
                    raise FloatingPointError(f"{self.metric} is not finite")
        except NeedsRealRanks as reason:
            self.use_real_ranks(method, str(reason))
            return self._train(method, job)
        except FloatingPointError:
            return points, FloatingPointError(f"not finite after {len(points)} steps")
        return points, None

    def _completed(self, point: dict[str, float]) -> dict[str, float]:
        """Add the chosen metric and the chosen count of bytes under their names in the results."""
        logged = [name for name in point if name not in COSTS]
        if logged and self.metric not in logged:
            losses = [name for name in logged if LOSS in name.lower()]
            plain = [name for name in losses if re.fullmatch(r"(e?val[a-z]*.)?loss", name.lower())]
            if self.metric != LOSS or len(plain or losses) != 1:
                raise RefusalError(f"compare(metric={self.metric!r}): {did_you_mean(self.metric, logged)}")
            point[LOSS] = point[(plain or losses)[0]]
        if self.count in point:
            point["bytes"] = point[self.count]
        return point

    @contextmanager
    def _named(self, method: str) -> Iterator[None]:
        """Name the method in refusals and warnings. Give each warning once, not in each run with other numbers."""
        try:
            with warnings.catch_warnings(record=True) as caught:
                yield
        except RefusalError as error:
            raise RefusalError(f"{method}: {error}") from error
        for warning in caught:
            kind = method + re.sub(r"\d[\d.,e+-]*", "", str(warning.message))
            if kind not in self._told:
                self._told.add(kind)
                warnings.warn(f"{method}: {warning.message}", stacklevel=1)

"""The runs of a comparison: on which ranks and for how many steps each method trains, and which metric judges it."""

from __future__ import annotations

import gc
import re
import sys
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import islice
from math import inf, isfinite
from typing import Any

from lightning_dopt._utils.checks import did_you_mean
from lightning_dopt.callbacks import LowRank
from lightning_dopt.comparison import rounds
from lightning_dopt.comparison.budget import Budget
from lightning_dopt.comparison.clients import Clients
from lightning_dopt.comparison.costs import COSTS, OF_ONE_RANK
from lightning_dopt.comparison.drawn import NeedsAllClients
from lightning_dopt.comparison.fingerprint import Fingerprint
from lightning_dopt.comparison.limits import NeedsRealRanks
from lightning_dopt.comparison.methods import with_seed
from lightning_dopt.comparison.real import on_real_ranks
from lightning_dopt.comparison.records import Records
from lightning_dopt.comparison.results import Point, Trial
from lightning_dopt.comparison.simulated import on_simulated_ranks
from lightning_dopt.comparison.task import TEST, Job, Task
from lightning_dopt.errors import RefusalError

LOSS = "loss"
"""The name of the validation loss in the results, whatever the module calls it."""
REAL = "real_ranks"
"""The entry of a point that is 1 if processes have measured it."""
TARGET_COSTS = {"rounds": "round", "steps": "step", "bytes": "bytes", "seconds": "seconds"}
"""The entry of a point for each value of ``target_in``."""


def variant(method: str, setting: Mapping[str, Any]) -> str:
    """Return the name of a method with the values of its tuned options."""
    options = ", ".join(f"{name}={value!r}" for name, value in setting.items() if name != "lr")
    return f"{method} ({options})" if options else method


@dataclass(frozen=True)
class Target:
    """A value of the metric at which a run ends."""

    metric: str
    value: float
    mode: str
    unit: str = "rounds"

    def is_reached(self, point: Point) -> bool:
        """Check a point, which need not be validated."""
        if self.metric not in point:
            return False
        return point[self.metric] >= self.value if self.mode == "max" else point[self.metric] <= self.value

    def __call__(self, curve: Sequence[Point]) -> float:
        """Return the cost until the target. A strategy that counts no bytes is taken to have a round in each step."""
        last = curve[-1]
        cost = TARGET_COSTS[self.unit]
        if not self.is_reached(last):
            return inf
        if self.unit == "rounds":
            return last.get(cost, last["step"])
        if len(curve) == 1:
            return last[cost]
        before = curve[-2]
        share = (self.value - before[self.metric]) / (last[self.metric] - before[self.metric])
        return before[cost] + share * (last[cost] - before[cost])


@dataclass
class Runs:
    """Trains the methods of a task. The fields are the arguments of :func:`compare`."""

    task: Task
    strategies: Mapping[str, Any]
    """By :func:`variant`, as in the other fields."""
    budget: Budget
    metric: str
    count: str
    progress: bool
    target: Target | None = None
    callbacks: Mapping[str, LowRank] = field(default_factory=dict)
    """Of the methods that convert the module."""
    real: set[str] = field(default_factory=set)
    """The methods that run on real ranks."""
    steps: dict[str, int] = field(default_factory=dict)
    """The steps that the bytes and seconds of the budget allow; with ``local_epochs``, the rounds."""
    _stateful: set[str] = field(default_factory=set)
    _told: set[str] = field(default_factory=set)

    def use_real_ranks(self, method: str, reason: str) -> None:
        """Stop simulating a method, and say why."""
        if self.task.local_epochs:
            raise RefusalError(f"compare(local_epochs=...): needs simulated ranks, but {reason}")
        if self.task.average_weights:
            raise RefusalError(f"compare(average_weights=True): needs simulated ranks, but {reason}")
        self.real.add(method)
        print(f"{method}: runs on {self.task.ranks} real ranks, because {reason}", file=sys.stderr, flush=True)

    def fingerprint(self, method: str) -> str:
        """Hash all by which the runs of a method differ from those of the others."""
        return str(Fingerprint(self.strategies[method], self.callbacks.get(method), method in self.real))

    def set_steps(self, method: str, lr: float | None, records: Records | None) -> None:
        """Find the number of steps that a method can afford."""
        if not self.budget.costs:
            return
        setting = {"lr": lr, "budget": self.budget}
        trial = None if records is None else records.read(setting, 0)
        if trial is None:
            if self.progress:
                print(f"{method}: counting the steps within {self.budget}", file=sys.stderr, flush=True)
            with self._named(method):
                warnings.simplefilter("ignore")  # they would be about the length of the trial runs
                strategy = self._strategy(method, lr, 0)
                budget = replace(self.budget, steps=self._most_steps(strategy, lr, 0))
                run = partial(self._trial_run, method, strategy, lr)
                steps = budget.affordable_steps(run, rounds.averages_at_end(strategy))
                if self.task.local_epochs:  # each seed has rounds of another length
                    steps //= strategy.plan.syncs[0].when.period
            trial = Trial(method, setting, 0, [{"step": steps}])
            if records is not None:
                records.write(trial)
        self.steps[method] = int(trial.curve[0]["step"])

    def _strategy(self, method: str, lr: float | None, seed: int) -> Any:
        strategy = with_seed(self.strategies[method], seed)
        if self.task.local_epochs:
            strategy.plan = rounds.with_length(strategy, self._steps_per_epoch(lr, seed))
        return strategy

    def _steps_per_epoch(self, lr: float | None, seed: int) -> int:
        try:
            return Clients(Job(self.task, None, lr, seed, 1)).steps_per_epoch
        except NeedsRealRanks as reason:
            raise RefusalError(f"cannot count epochs, because {reason}; set steps") from None

    def _most_steps(self, strategy: Any, lr: float | None, seed: int) -> int | None:
        """Return the steps that the steps, rounds and epochs of the budget allow."""
        limits = [self.budget.steps]
        if self.budget.epochs is not None:
            limits.append(self.budget.epochs * self._steps_per_epoch(lr, seed))
        if self.budget.rounds is not None:
            limits.append(next(islice(rounds.round_ends(strategy), self.budget.rounds - 1, None), None))
            if limits[-1] is None:
                raise RefusalError("compare(rounds=...): the rounds of this method are not known in advance; set steps")
        return min(filter(None, limits), default=None)

    def _job(self, method: str, lr: float | None, seed: int) -> Job:
        strategy = self._strategy(method, lr, seed)
        paid = self.steps.get(method)
        if paid is not None and self.task.local_epochs:
            paid *= strategy.plan.syncs[0].when.period
        steps = min(filter(None, [paid, self._most_steps(strategy, lr, seed)]))
        return Job(self.task, strategy, lr, seed, max(rounds.round_ends(strategy, steps), default=steps))

    def _trial_run(self, method: str, strategy: Any, lr: float | None, steps: int) -> list[dict[str, float]]:
        length = rounds.has_known_rounds(strategy) and rounds.plain_length(strategy.plan)
        if length:
            steps += -steps % length
        job = Job(replace(self.task, validations=1, test=False), strategy, lr, 0, steps)
        points, error = self._train(method, job, None)
        if error is not None and not (points and self.budget.spent(points[-1]) > 1):
            raise RefusalError(f"diverges before it has spent {self.budget}; add a smaller lr, or set only steps")
        return points

    def curve(self, method: str, seed: int, lr: float | None = None, **options: Any) -> Iterator[dict[str, float]]:
        """Yield the validations of one run that lie within the budget."""
        method = variant(method, options)
        with self._named(method), _freed():
            points, error = self._train(method, self._job(method, lr, seed), self.target)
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

    def _train(
        self, method: str, job: Job, target: Target | None
    ) -> tuple[list[dict[str, float]], FloatingPointError | None]:
        """Return the points of all steps, and the error if the run has diverged."""
        is_real = method in self.real
        run = on_real_ranks if is_real else on_simulated_ranks
        points: list[dict[str, float]] = []
        job = replace(job, shares_replicas=method not in self._stateful, callback=self.callbacks.get(method))
        try:
            for point in run(job):
                points.append(self._completed(point) | _round(point, points) | {REAL: float(is_real)})
                if not isfinite(points[-1].get(self.metric, 0.0)):
                    raise FloatingPointError(f"{self.metric} is not finite")
                if target is not None and target.is_reached(points[-1]):
                    break
        except NeedsAllClients as reason:
            self._stateful.add(method)
            print(f"{method}: each client gets a replica, because {reason}", file=sys.stderr, flush=True)
            return self._train(method, job, target)
        except NeedsRealRanks as reason:
            self.use_real_ranks(method, str(reason))
            return self._train(method, job, target)
        except FloatingPointError:
            steps = points[-1]["step"] if points else 0
            return points, FloatingPointError(f"not finite after {steps:.0f} steps")
        return points, None

    def _completed(self, point: dict[str, float]) -> dict[str, float]:
        """Add the chosen metric and the chosen count of bytes under their names in the results."""
        logged = [name for name in point if name not in COSTS and not OF_ONE_RANK.match(name)]
        logged = [name for name in logged if not (name.startswith(TEST) and name.removeprefix(TEST) in logged)]
        if logged and self.metric not in logged:
            losses = [name for name in logged if LOSS in name.lower()]
            plain = [name for name in losses if re.fullmatch(r"(e?val[a-z]*.)?loss", name.lower())]
            if self.metric != LOSS or len(plain or losses) != 1:
                raise RefusalError(f"compare(metric={self.metric!r}): {did_you_mean(self.metric, logged)}")
            (name,) = plain or losses
            point |= {prefix + LOSS: point[prefix + name] for prefix in ("", TEST) if prefix + name in point}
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


def _round(point: Point, earlier: Sequence[Point]) -> dict[str, float]:
    """Count the steps in which something was sent."""
    if "upload" not in point:
        return {}
    before = earlier[-1] if earlier else {"round": 0, "upload": 0}
    return {"round": before["round"] + (point["upload"] > before["upload"])}


@contextmanager
def _freed() -> Iterator[None]:
    """Free the replicas of a run, which refer to each other. Older objects are not searched, since torch alone has millions."""
    was_frozen = gc.get_freeze_count() > 0
    if not was_frozen:
        gc.freeze()
    try:
        yield
    finally:
        gc.collect()
        if not was_frozen:
            gc.unfreeze()

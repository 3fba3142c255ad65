"""Read what the training scripts have written, and compute figures from it."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

SAME_MODEL = 1e-5
"""The largest difference of a weight between two copies of one model. A single step moves the weights of its mark by 1e-2."""


class NotInTimeError(Exception):
    """Something that a run needs has not happened."""


def wait_for(condition: Callable[[], object], what: str, seconds: float = 300.0) -> None:
    """Wait until a condition holds.

    Raises:
        NotInTimeError: it has not within ``seconds``.
    """
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise NotInTimeError(f"waited {seconds:g} s for {what}")
        time.sleep(0.5)


@dataclass(frozen=True)
class Step:
    """A step of a machine."""

    time: float
    round: int
    newest_of_other: int | None
    """The number of the other machine's newest step that this machine's model contained."""


def read_steps(disk: Path) -> list[Step]:
    """Return all steps that a machine has taken so far."""
    path = disk / "steps"
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [Step(**json.loads(line)) for line in lines]


@dataclass(frozen=True)
class Model:
    """The model with which a machine has ended."""

    weights: Sequence[float]
    steps: Sequence[Sequence[int]]
    """For each machine, the numbers of its steps that the model contains."""


@dataclass(frozen=True)
class Record:
    """The steps of both machines, and their final models; ``None`` for a machine that has not ended."""

    steps: Sequence[Sequence[Step]]
    models: Sequence[Model | None]

    @classmethod
    def read(cls, folder: Path) -> Record:
        disks = sorted(folder.glob("machine?"))
        files = [disk / "model" for disk in disks]
        models = [Model(**json.loads(file.read_text())) if file.exists() else None for file in files]
        return cls([read_steps(disk) for disk in disks], models)

    def since(self, begun: float) -> Record:
        """Return the record with times that count from ``begun``."""
        steps = [[replace(step, time=step.time - begun) for step in own] for own in self.steps]
        return Record(steps, self.models)

    def taken(self, machine: int, begin: float, end: float) -> list[int]:
        """Return the numbers of the steps that a machine has taken in a span of time."""
        return [number for number, step in enumerate(self.steps[machine]) if begin <= step.time < end]

    def kept(self, machine: int, begin: float, end: float) -> list[int]:
        """Return those of them that the final model of machine 0 contains."""
        model = self.models[0]
        contained = set() if model is None else set(model.steps[machine])
        return [number for number in self.taken(machine, begin, end) if number in contained]

    def step_seconds(self, machine: int, begin: float, end: float) -> float:
        """Return the mean time from one step to the next, with all waits, from the last step before a span to its end."""
        numbers = self.taken(machine, begin, end)
        steps = self.steps[machine]
        return (steps[numbers[-1]].time - steps[numbers[0] - 1].time) / len(numbers)

    def united(self, since: float) -> float | None:
        """Return when both machines had a model with a step that the other took after ``since``; ``None`` if never."""
        times = []
        for own, other in (self.steps, self.steps[::-1]):
            earlier = sum(step.time <= since for step in other)
            heard = (step for step in own if step.newest_of_other is not None)
            first = next((step for step in heard if step.newest_of_other >= earlier), None)
            if first is None:
                return None
            times.append(first.time)
        return max(times)

    def has_false_marks(self) -> bool:
        """Return whether a model contained a step before it was taken. The noise of a coarse codec could do that."""
        for own, other in (self.steps, self.steps[::-1]):
            for step in own:
                newest = step.newest_of_other
                if newest is not None and (newest >= len(other) or other[newest].time > step.time):
                    return True
        return False

    def outcome(self) -> str:
        """Say whether one model came out."""
        first, second = self.models
        if first is None or second is None:
            return f"no: the {'first' if first is None else 'second'} machine did not end"
        apart = max(abs(one - other) for one, other in zip(first.weights, second.weights, strict=True))
        return "yes" if apart <= SAME_MODEL else f"no: weights differ by up to {apart:.1g}"

"""The facts of a run that follow from the readings of its machines. ``dopt status --json`` prints them as they are."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

from lightning_dopt_command import units
from lightning_dopt_command.overview.speed import Work, compare, window_start
from lightning_dopt_command.readings import ALONE, FINISHED, HUNG, STOPPED, TRAINING, Reading

SILENT, UNKNOWN = "silent", "unknown"
_EVENTS = {ALONE: "was cut off", TRAINING: "was connected again", FINISHED: "finished", STOPPED: "stopped"}
FINDINGS = {
    "coverage": "epochs leave out a part of the data",
    "batches": "machines train on the same batches",
    "data": "machines have the same samples, and cannot divide them",
    "validation": "a machine trains on another's validation data",
    "schedule": "the learning-rate schedule does not fit the run",
    "hook": "a failed hook has left a machine with another optimizer",
    "gather": "all_gather covers only one machine",
    "state": "the machines have ended with different models",
}

Starts = Sequence[Sequence[Reading]]
"""The readings of a machine: a list for each start of its process, oldest first."""


@dataclass(frozen=True)
class Point:
    """A loss, with the seconds since the run's first reading and the bytes that its machine had sent."""

    seconds: float
    step: int
    loss: float | None
    """``None`` if it was not finite."""
    sent_bytes: int


@dataclass(frozen=True)
class Event:
    """A machine has come or gone."""

    seconds: float
    step: int
    machine: str
    what: str


@dataclass(frozen=True)
class Machine:
    """The facts of one machine. ``None`` means that something is not measured."""

    name: str
    state: str
    device: str
    step: int
    samples_per_second: float | None
    share: float | None
    """Its part of all counted samples of the run."""
    mbit: float | None
    round_trip_seconds: float | None
    waiting: float | None
    heard_seconds_ago: float
    sent_bytes: int | None
    ddp_bytes: int | None
    train: list[Point]
    val: list[Point]


@dataclass(frozen=True)
class SelfCheck:
    """The worst figures that the machines of a hosted run have found. ``None`` means that something was not compared."""

    coverage: float | None = None
    """The mean share of the training data that an epoch has read."""
    same_batches: int | None = None
    """The number of further machines that train on one machine's batches."""
    leaked: float | None = None
    """The share of a machine's validation samples that another trains on."""
    last_learning_rate: float | None = None
    """As a share of the highest."""
    unequal_tensors: int | None = None
    """The number of entries of the last ``state_dict`` that differ between machines."""
    findings: list[str] = field(default_factory=list)
    """The kinds of the warnings; see :data:`FINDINGS`."""


@dataclass(frozen=True)
class Overview:
    """The facts of a run. ``None`` means that something is not known."""

    name: str
    state: str = UNKNOWN
    step: int | None = None
    last_step: int | None = None
    seconds: float = 0.0
    seconds_left: float | None = None
    sync_every: int | None = None
    bits: int | None = None
    sent_bytes: int | None = None
    ddp_bytes: int | None = None
    speedup: float | None = None
    held_back_by: str = ""
    machines: list[Machine] = field(default_factory=list)
    events: list[Event] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    val_accuracy: float | None = None
    is_own_copy: bool = False
    """Whether the host is gone, so that only one machine is known."""
    self_check: SelfCheck = field(default_factory=SelfCheck)

    @property
    def has_ended(self) -> bool:
        """Whether the last machine has said that it ends."""
        return self.state in (FINISHED, STOPPED)


def overview_of(name: str, readings: Iterable[Reading], now: float, in_lockstep: bool = False) -> Overview:
    """Describe a run at the time ``now``. Speeds are the present ones while it trains, and else those of the whole run.

    The readings of each process must be in the order in which it has taken them, since a clock may be corrected.
    """
    readings = list(readings)
    ordered = sorted(readings, key=lambda reading: reading.time)
    if not ordered:
        return Overview(name, notes=["No machine has reported yet."])
    starts = _by_machine(readings)
    began = ordered[0].time
    states = {machine: _state(each[-1][-1], now) for machine, each in starts.items()}
    training = [starts[machine][-1] for machine, state in states.items() if state == TRAINING]
    whole = {machine: Work.whole(each) for machine, each in starts.items()}
    if training:
        leading = max(training, key=lambda start: start[-1].step)
        seconds_left = _seconds_left(leading)
        work = {machine: Work.recent(each[-1]) for machine, each in starts.items()}
        presence = {machine: float(state == TRAINING) for machine, state in states.items()}
        # A machine that has finished holds nothing back.
        compared = {machine: each for machine, each in work.items() if states[machine] != FINISHED}
    else:
        # A hung machine keeps reporting the step at which the run has left it.
        newest = max(reversed(ordered), key=lambda reading: (states[reading.machine] != HUNG, reading.time))
        leading = starts[newest.machine][-1]
        seconds_left = None
        work = compared = whole
        seconds = _training_seconds(start[-1] for each in starts.values() for start in each)
        presence = {machine: min(1.0, each.seconds / (seconds or 1.0)) for machine, each in whole.items()}
        if in_lockstep:
            presence = dict.fromkeys(whole, 1.0)
    speedup, held_back_by = compare(compared, presence, in_lockstep)

    counted = {machine: each.samples - each.dropped for machine, each in whole.items()}
    total = sum(counted.values())
    machines = []
    for machine, each in starts.items():
        share = None
        if total:
            share = counted[machine] / total
        machines.append(_machine(each, work[machine], share, began, now))
    events = [event for each in starts.values() for event in _events(each, began, now)]
    head = leading[-1]
    self_check = _self_check([each[-1][-1] for each in starts.values()])
    hung = [_hung(starts[machine][-1][-1]) for machine, state in states.items() if state == HUNG]
    return Overview(
        name=name,
        state=states[head.machine],
        step=head.step,
        last_step=head.last_step,
        seconds=ordered[-1].time - began,
        seconds_left=seconds_left,
        sync_every=head.sync_every,
        bits=head.bits,
        sent_bytes=_sum(machine.sent_bytes for machine in machines),
        ddp_bytes=_sum(machine.ddp_bytes for machine in machines),
        speedup=speedup,
        held_back_by=held_back_by,
        machines=machines,
        events=sorted(events, key=lambda event: event.seconds),
        notes=[*hung, *map(_finding, self_check.findings)],
        self_check=self_check,
        val_accuracy=max(reversed(ordered), key=lambda reading: reading.val_step).val_accuracy,
    )


def _self_check(lasts: Sequence[Reading]) -> SelfCheck:
    def known(name: str) -> list[Any]:
        return [value for last in lasts if (value := getattr(last, name)) is not None]

    return SelfCheck(
        coverage=min(known("coverage"), default=None),
        same_batches=max(known("same_batches"), default=None),
        leaked=max(known("leaked"), default=None),
        # A machine that came late or skips steps may have missed the peak.
        last_learning_rate=min(known("last_learning_rate"), default=None),
        unequal_tensors=max(known("unequal_tensors"), default=None),
        findings=sorted({kind for last in lasts for kind in last.findings.split()}),
    )


def _finding(kind: str) -> str:
    return f"Self-check: {FINDINGS.get(kind, kind)}. The output of the machines has the details."


def _by_machine(readings: Iterable[Reading]) -> dict[str, list[list[Reading]]]:
    starts: dict[tuple[str, str], list[Reading]] = {}
    for reading in readings:
        starts.setdefault((reading.machine, reading.start), []).append(reading)
    found: dict[str, list[list[Reading]]] = {}
    for start in sorted(starts.values(), key=lambda start: start[0].time):
        found.setdefault(start[0].machine, []).append(start)
    return found


def _hung(last: Reading) -> str:
    return (
        f"{last.machine} seems hung: it has taken no step for {units.as_clock(last.idle)}, since step {last.step:,}. "
        "Check its device and its data loader."
    )


def _state(last: Reading, now: float) -> str:
    if last.is_overdue(now):
        return SILENT
    return last.state


def _machine(starts: Starts, work: Work, share: float | None, began: float, now: float) -> Machine:
    last = starts[-1][-1]
    train, val = _curves(starts, began)
    return Machine(
        name=last.machine,
        state=_state(last, now),
        device=last.device,
        step=last.step,
        samples_per_second=0.0 if last.state == HUNG else work.rate,
        share=share,
        mbit=last.mbit,
        round_trip_seconds=last.round_trip,
        waiting=work.waiting,
        heard_seconds_ago=max(0.0, now - last.time),
        sent_bytes=_sum(start[-1].sent for start in starts),
        ddp_bytes=_sum(start[-1].ddp_sent for start in starts),
        train=train,
        val=val,
    )


def _curves(starts: Starts, began: float) -> tuple[list[Point], list[Point]]:
    """Return the mean training loss between each two readings, and each validation loss where it first appears."""
    train: list[Point] = []
    val: list[Point] = []
    sent_before = 0
    for start in starts:
        for before, reading in pairwise([Reading("", ""), *start]):
            seconds = reading.time - began
            sent = sent_before + (reading.sent or 0)
            if reading.losses > before.losses:
                loss = (reading.loss_sum - before.loss_sum) / (reading.losses - before.losses)
                train.append(Point(seconds, reading.step, loss, sent))
            elif reading.diverged > before.diverged:
                train.append(Point(seconds, reading.step, None, sent))
            if (reading.val_step, reading.val_loss) != (before.val_step, before.val_loss):
                val.append(Point(seconds, reading.val_step, reading.val_loss, sent))
        sent_before += start[-1].sent or 0
    return train, val


def _events(starts: Starts, began: float, now: float) -> Iterator[Event]:
    def event(reading: Reading, what: str) -> Event:
        return Event(reading.time - began, reading.step, reading.machine, what)

    for start in starts:
        yield event(start[0], "joined" if start is starts[0] else "returned")
        for before, reading in pairwise([Reading("", ""), *start]):
            if (before.state, reading.state) == (HUNG, TRAINING):
                yield event(reading, "took steps again")
            elif reading.state != before.state:
                yield event(reading, _EVENTS.get(reading.state, reading.state))
        # A process that a later one has replaced will never report again.
        until = now if start is starts[-1] else math.inf
        if start[-1].is_overdue(until):
            yield event(start[-1], "went silent")


def _training_seconds(lasts: Iterable[Reading]) -> float:
    """Return the time in which at least one of the processes with these last readings has trained."""
    total = 0.0
    covered = -math.inf
    for first, end in sorted((last.time - last.seconds, last.time) for last in lasts):
        total += max(0.0, end - max(first, covered))
        covered = max(covered, end)
    return total


def _seconds_left(start: Sequence[Reading]) -> float | None:
    first = window_start(start)
    last = start[-1]
    if last.last_step is None or last.step <= first.step:
        return None
    return max(0, last.last_step - last.step) * (last.time - first.time) / (last.step - first.step)


def _sum(counts: Iterable[int | None]) -> int | None:
    known = [count for count in counts if count is not None]
    if not known:
        return None
    return sum(known)

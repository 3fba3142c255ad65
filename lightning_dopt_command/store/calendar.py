"""The calendar of a run: at which steps its epochs end, and whether the run has ended. No communication.

An epoch is one pass of all machines together over the run's data. Machines with the same data add up what they read. If there
are different data sets, the one that takes longest counts, and the others are repeated.

Each offer has its machine's :class:`LoopReport`. The closer adds these up, and puts a forecast into the record. It never changes
the forecast for steps that a machine may take before it applies that record. So all machines end an epoch at the same step.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import astuple, dataclass, field, fields, replace
from itertools import pairwise
from typing import Any

AT_LIMIT, OUT_OF_TIME, ON_REQUEST = "limit", "time", "request"
"""Why a machine ends: by steps, epochs or ``EarlyStopping``; by ``max_time``; or because the user's code has stopped it."""
ROUNDING = 1e-9
"""Epochs are sums of fractions, so they may fall short of a whole number by this much."""
RATE_TOLERANCE = 0.02
"""A forecast stays while its rate is right within this share, and its epochs within half a step."""


@dataclass(frozen=True)
class LoopReport:
    """A machine's report of its training loop."""

    limits: str = ""
    """The options that end the loop, as the user would write them."""
    max_steps: int = 0
    max_epochs: float = 0.0
    """Both are 0 if the loop has no such limit."""
    hosts: bool = False
    data: str = ""
    """A hash of its training data; empty if the loop has no epochs."""
    step: int = 0
    passes: float = 0.0
    """The passes over its data that it has made in this start, up to :attr:`step`."""
    rate: float = 0.0
    """Its passes in one step of the run; 0 while the length of a stream is not known."""
    least_rate: float = 0.0
    """The epochs in one step that ``limit_train_batches`` asks for."""
    least_epochs: float = 0.0
    """Epochs that are over whatever was read, as in a checkpoint."""
    schedule: str = ""
    """A hash of its learning-rate schedules."""
    epoch_steps: float = 0.0
    """The steps of an epoch for which these were built."""
    step_batches: float = 1.0
    """The batches in one step."""
    decisions: str = ""
    """The state of the schedulers and callbacks that follow a metric."""
    decided_at: int = 0
    """The step of the last validation or end of an epoch before that state."""
    ends: str = ""
    """Why the loop would end now. An offer has it only if its machine ends the run."""
    epoch: int = 0
    epoch_start: int = 0
    epoch_end: int = 0
    """The steps of an epoch with new data, on which the machines have agreed at its start; 0 if they have not."""

    def plain(self) -> dict[str, Any]:
        """Return the fields that differ from their defaults."""
        return {f.name: getattr(self, f.name) for f in fields(self) if getattr(self, f.name) != f.default}

    def is_valid(self) -> bool:
        """Check the types and ranges of a report that a faulty machine may have written."""
        for entry in fields(self):
            value = getattr(self, entry.name)
            if isinstance(entry.default, str) != isinstance(value, str):
                return False
            if not isinstance(value, str) and not (value == 0 or 1e-30 < value < 1e30):
                return False
        return self.step_batches > 0


@dataclass(frozen=True)
class Reader:
    """A machine as the calendar remembers it."""

    site: str
    data: str
    passes: float
    """The passes of this start that have been counted."""
    rate: float
    seen: int
    """The step of its last report."""
    is_present: bool = True


@dataclass(frozen=True)
class Forecast:
    """The epochs as a function of the step: straight lines between points, and a rate after the last one."""

    points: tuple[tuple[int, float], ...]
    rate: float

    def epochs_at(self, step: float) -> float:
        """Return the epochs that are over after a step."""
        for (first, before), (last, after) in pairwise(self.points):
            if step < last:
                return before + (after - before) * max(step - first, 0) / (last - first)
        last, after = self.points[-1]
        return after + self.rate * max(step - last, 0)

    def whole_epochs_at(self, step: int) -> int:
        """Return the number of epochs that have ended by a step."""
        return math.floor(self.epochs_at(step) + ROUNDING)

    def step_at(self, epochs: float) -> float:
        """Return the first step after which so many epochs are over; infinite if that is not known."""
        epochs -= ROUNDING
        if epochs <= self.points[0][1]:
            return self.points[0][0]
        for (first, before), (last, after) in pairwise(self.points):
            if epochs <= after:
                return first + math.ceil((last - first) * (epochs - before) / (after - before))
        last, after = self.points[-1]
        if not self.rate:
            return math.inf
        return last + math.ceil((epochs - after) / self.rate)

    def revised(self, truth: Forecast, step: int, notice: int) -> Forecast:
        """Return a forecast that equals this one within ``notice`` steps of a step, and then leads to the ``truth``."""
        fixed = step + notice
        far = max(fixed, self.points[-1][0])
        has_right_rate = math.isclose(self.rate, truth.rate, rel_tol=RATE_TOLERANCE)
        if has_right_rate and abs(self.epochs_at(far) - truth.epochs_at(far)) <= truth.rate / 2:
            return self

        # Of the past, a machine that joins needs only the start of its epoch.
        oldest = max(step - notice, self.points[0][0])
        kept = {int(self.step_at(self.whole_epochs_at(oldest))), oldest, fixed}
        kept |= {at for at, _ in self.points if oldest < at < fixed}
        points = [(at, self.epochs_at(at)) for at in sorted(kept)]

        # Epochs never run backwards. If the forecast was ahead, they pass at half the rate until it is right.
        excess = self.epochs_at(fixed) - truth.epochs_at(fixed)
        meeting = fixed + 1
        if excess > 0 and truth.rate:
            meeting = fixed + math.ceil(2 * excess / truth.rate)
        points.append((meeting, max(truth.epochs_at(meeting), self.epochs_at(fixed))))
        return Forecast(tuple(points), truth.rate)


@dataclass(frozen=True)
class Calendar:
    """The part of a record that says how far the run is."""

    step: int
    forecast: Forecast
    read: dict[str, float] = field(default_factory=dict)
    """For each data set, the epochs that have been read of it up to :attr:`step`."""
    readers: dict[int, Reader] = field(default_factory=dict)
    """By the number of their machine."""
    first: int = -1
    """The number of the machine that sets the run's limits: the host, or else the one with the lowest number."""
    script: LoopReport = LoopReport()
    """That machine's report, without its counts."""
    decisions: str = ""
    decided_at: int = 0
    ended: str = ""
    """Why the run ends, once a machine has ended it. All machines then take their last rounds."""

    @classmethod
    def opening(cls, step: int, epochs: float, reports: Mapping[str, LoopReport]) -> Calendar:
        """Return the calendar of machines that begin at a step, with their reports by site."""
        empty = cls(step, Forecast(((step, epochs),), 0.0))
        return empty.following(step, reports, patience=0, notice=None)

    @property
    def epochs(self) -> float:
        """The epochs that have really been read."""
        return min(self.read.values(), default=self.forecast.epochs_at(self.step))

    def last_step(self, report: LoopReport | None = None) -> float:
        """Return the step at which the run will end, or the machine with this report; infinite if that is not known."""
        limits = report or self.script
        if not limits.max_epochs:
            return limits.max_steps or math.inf
        return min(limits.max_steps or math.inf, self.forecast.step_at(limits.max_epochs))

    def following(self, step: int, reports: Mapping[str, LoopReport], patience: int, notice: int | None) -> Calendar:
        """Return the calendar of the next record.

        Args:
            step: The step that the run has reached.
            reports: The reports in the offers, by site.
            patience: Steps without a report after which a machine no longer counts in the forecast.
            notice: Steps for which the forecast must stay as it is; ``None`` if no machine relies on it.
        """
        calendar = self._with_script(reports)._with_decisions(reports)._with_passes(step, reports, patience)
        forecast = Forecast(((step, calendar.epochs),), calendar._rate())
        if notice is not None:
            forecast = self.forecast.revised(forecast, step, notice)
        else:  # lost work must not take back the epochs that machines have passed
            forecast = replace(forecast, points=((step, max(calendar.epochs, self.forecast.epochs_at(self.step))),))
        reasons = [report.ends for report in reports.values() if report.ends]
        calendar = replace(calendar, forecast=forecast, ended=self.ended or min(reasons, default=""))
        return calendar.with_epoch(max(reports.values(), key=lambda report: report.epoch_end, default=LoopReport()))

    def with_epoch(self, report: LoopReport) -> Calendar:
        """Return this calendar with the epoch that the machines have agreed on, unless that is over."""
        if report.epoch_end <= report.epoch_start or report.epoch_end < self.step:
            return self
        # A slow machine may still be in the epoch before.
        earlier = [
            (at, epochs) for at, epochs in self.forecast.points if at < report.epoch_start and epochs < report.epoch
        ]
        points = (*earlier[-1:], (report.epoch_start, report.epoch), (report.epoch_end, report.epoch + 1))
        forecast = Forecast(points, 1 / (report.epoch_end - report.epoch_start))
        return replace(self, forecast=forecast, read=dict.fromkeys(self.read, forecast.epochs_at(self.step)))

    def alone(self, site: str, report: LoopReport, since: int) -> Calendar:
        """Return the calendar of a machine that was cut off at a step. It cannot count on others with the same data."""
        readers = {number: replace(reader, is_present=False) for number, reader in self.readers.items()}
        readers[number_of(site)] = Reader(site, report.data, report.passes, report.rate, since)
        calendar = replace(self, readers=readers)
        truth = Forecast(((since, self.forecast.epochs_at(since)),), calendar._rate())
        return replace(calendar, forecast=self.forecast.revised(truth, since, 0))

    def share_of(self, number: int) -> tuple[float, float] | None:
        """Return where a machine's part of its data set begins and ends, from 0 to 1; ``None`` if it has none yet."""
        own = self.readers.get(number)
        if own is None or not (own.is_present and own.rate):
            return None
        rates = {n: reader.rate for n, reader in self.readers.items() if reader.is_present and reader.data == own.data}
        before = sum(rate for other, rate in rates.items() if other < number)
        total = sum(rates.values())
        return before / total, (before + own.rate) / total

    def readers_with(self, number: int) -> set[int]:
        """Return the numbers of the machines that now read the same data as one, with its own."""
        own = self.readers.get(number)
        if own is None:
            return {number}
        return {number} | {n for n, reader in self.readers.items() if reader.is_present and reader.data == own.data}

    def knows_better(self, site: str, step: int) -> bool:
        """Return whether a machine has reported since a step of this start, and has then fallen silent or started again."""
        reader = self.readers.get(number_of(site))
        return reader is not None and step < reader.seen and (reader.seen < self.step or reader.site != site)

    def _with_script(self, reports: Mapping[str, LoopReport]) -> Calendar:
        calendar = self
        for site, report in reports.items():
            comes_first = (not report.hosts, number_of(site)) <= (not calendar.script.hosts, calendar.first)
            if calendar.first < 0 or comes_first:
                script = replace(report, step=0, passes=0.0, rate=0.0, least_epochs=0.0, decisions="", decided_at=0)
                script = replace(script, epoch=0, epoch_start=0, epoch_end=0)
                calendar = replace(calendar, first=number_of(site), script=script)
        return calendar

    def _with_decisions(self, reports: Mapping[str, LoopReport]) -> Calendar:
        calendar = self
        for site in sorted(reports, key=number_of):
            report = reports[site]
            if report.decisions and report.decided_at > calendar.decided_at:
                calendar = replace(calendar, decisions=report.decisions, decided_at=report.decided_at)
        return calendar

    def _with_passes(self, step: int, reports: Mapping[str, LoopReport], patience: int) -> Calendar:
        """Count what the machines have read since the last record."""
        steps = step - self.step
        readers = {n: replace(each, is_present=step - each.seen <= patience) for n, each in self.readers.items()}
        for site, report in reports.items():
            readers[number_of(site)] = Reader(site, report.data, report.passes, report.rate, step)

        least_epochs = max((report.least_epochs for report in reports.values()), default=0.0)
        read = {}
        for data, group in _groups(readers).items():
            # The run does not wait for data that have left it. They keep their pace, so its length stays as it was.
            if all(reader.site not in reports for reader in group.values()):
                group = {n: replace(each, passes=each.passes + steps * each.rate) for n, each in group.items()}
                readers |= group
            gain = sum(reader.passes - self._counted(number, reader) for number, reader in group.items())
            if self.script.least_rate:
                gain = max(gain, steps * self.script.least_rate)
            if sum(reader.rate for reader in group.values()) > 1:  # each epoch has a step at least
                gain = min(gain, steps)
            # A new data set takes part from the present epoch on.
            read[data] = max(self.read.get(data, self.epochs) + gain, least_epochs)
        return replace(self, step=step, readers=readers, read=read)

    def _counted(self, number: int, reader: Reader) -> float:
        before = self.readers.get(number)
        if before is None or before.site != reader.site:
            return 0.0
        return before.passes

    def _rate(self) -> float:
        rates = [sum(reader.rate for reader in group.values()) for group in _groups(self.readers).values()]
        return min(max(min(rates, default=0.0), self.script.least_rate), 1.0)

    def plain(self) -> dict[str, Any]:
        """Return the calendar as JSON values."""
        return {
            **vars(self),
            "forecast": [[list(point) for point in self.forecast.points], self.forecast.rate],
            "readers": [list(astuple(reader)) for reader in self.readers.values()],
            "script": self.script.plain(),
        }

    @classmethod
    def from_plain(cls, stored: Mapping[str, Any]) -> Calendar:
        """Invert :meth:`plain`."""
        points, rate = stored["forecast"]
        readers = [Reader(*values) for values in stored["readers"]]
        parts: dict[str, Any] = {
            "forecast": Forecast(tuple(map(tuple, points)), rate),
            "readers": {number_of(reader.site): reader for reader in readers},
            "script": LoopReport(**stored["script"]),
        }
        return cls(**{**stored, **parts})


def _groups(readers: Mapping[int, Reader]) -> dict[str, dict[int, Reader]]:
    """Return for each data set the machines that read it now, or else those that have read it last."""
    groups = {}
    for data in sorted({reader.data for reader in readers.values()} - {""}):
        own = {number: reader for number, reader in readers.items() if reader.data == data}
        group = {number: reader for number, reader in own.items() if reader.is_present}
        if not group:
            last_seen = max(reader.seen for reader in own.values())
            group = {number: reader for number, reader in own.items() if reader.seen == last_seen and reader.rate}
        if group:
            groups[data] = group
    return groups


def number_of(site: str) -> int:
    """Return the number of a site, which it keeps when it returns."""
    return int(site.partition("-")[0])

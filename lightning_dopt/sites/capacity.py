"""Whether further machines pay off: a site judges them by the lines that the run has measured.

A host's line shows only when it is full. A machine that receives more slowly than it sends shares that line with the others,
since no common line is slower down than up. Until then the host is taken to be fast enough.

From three machines on, each compares the speed of the run with and without the slowest lines. Nothing is judged if the rounds
are fixed, or if a message takes less than five seconds.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

from lightning_dopt.outer.pooled import long_rounds_warning
from lightning_dopt.sync import payoff
from lightning_dopt.sync.ladder import FRAGMENTS, INTERVALS
from lightning_dopt_command.store import verdicts
from lightning_dopt_command.store.client import Client, now
from lightning_dopt_command.store.log import Offer, Record
from lightning_dopt_command.store.verdicts import Verdict
from lightning_dopt_command.units import as_bytes

from . import traffic
from .fitting import SHORT_RUN
from .pace import Pace
from .shortcuts import DOWNLOAD
from .traffic import Lines, RunForecast

RECORDS = 3
"""Records in a row that must call for a warning."""
FULL = 0.75
"""A download at less than this share of the machine's upload rate means that the host's line is full."""
MARGIN = 0.85
"""A machine is surplus if the run has less than this share of the speed that it would have without it."""
MEASURABLE = 5.0
"""Seconds for a quarter of the model from which the lines decide its time, rather than the load of the machines."""


class PayoffNotice:
    """Warns once if the rounds are too long for any other machine to pay off."""

    def __init__(self, pace: Pace) -> None:
        self._warn = pace.client.warn
        self._pools = pace.member.layout.plan.pools
        self._in_a_row = 0

    def on_applied(self, record: Record) -> None:
        """Take the next record."""
        setting = record.setting
        samples = [offer.samples for offer in record.counted if offer.step == record.step]
        # Stretched rounds last only while a machine catches up.
        if self._in_a_row >= RECORDS or setting is None or setting.stretched or not any(samples):
            return
        line = payoff.warning(sum(samples) / max(samples), FRAGMENTS * setting.interval)
        if self._pools:
            line = long_rounds_warning(FRAGMENTS * setting.interval)
        if line is None:
            self._in_a_row = 0
            return
        self._in_a_row += 1
        if self._in_a_row == RECORDS:
            self._warn(f"step {record.reached}: {line}")


class BillNotice:
    """Says once what a day at a bucket takes, from the two minutes after its records have been spaced."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._due = now() + SHORT_RUN + 60 if client.store.bills and not client.store.pushes else math.inf
        self._before: tuple[float, int, int] | None = None

    def on_applied(self) -> None:
        """Look at the counts after a round."""
        if now() < self._due:
            return
        counts = self._client.traffic
        present = now(), counts.reads + counts.writes, counts.received
        if self._before is None:
            self._before = present
            self._due = now() + 120
            return
        self._due = math.inf
        seconds, requests, nbytes = (new - old for new, old in zip(present, self._before, strict=True))
        days = seconds / 86_400
        self._client.say(
            f"in a day, it makes about {requests / days:,.0f} requests, and downloads {as_bytes(nbytes / days)}"
        )


class LineNotice:
    """Names the machines that make the run slower, here and at the host.

    Args:
        pace: Pace of this site, with the rates of its last round.
    """

    def __init__(self, pace: Pace) -> None:
        self._pace = pace
        self._member = pace.member
        self._judged = -math.inf
        self._in_a_row: dict[str, int] = {}
        self._named: set[str] = set()
        self._told: Verdict | None = None

    def on_applied(self, record: Record) -> None:
        """Judge the lines after a round in which this site has sent a change."""
        member = self._member
        machines = self._machines(record)
        # Rounds that follow each other so quickly do no harm, and judging each would cost more than they do.
        if len(machines) < 2 or now() - self._judged < MEASURABLE / 2:
            return
        self._judged = now()
        estimate = _Estimate(self._pace, machines, record.step_seconds)
        helpful = estimate.helpful()
        # An outage slows a single round.
        self._in_a_row = {each.name: self._in_a_row.get(each.name, 0) + 1 for each in machines if each not in helpful}
        # Machines that fall behind for good judge no further round.
        is_overloaded = estimate.is_full and estimate.of(machines).quarter.seconds > INTERVALS[-1] * record.step_seconds
        if is_overloaded:
            self._in_a_row = dict.fromkeys(self._in_a_row, RECORDS)
        for machine in machines:
            # A full host is the fault of no single machine, so only the surplus ones and the host hear of it.
            is_of_interest = machine.number == member.number or is_overloaded or not estimate.is_full
            if is_of_interest and self._in_a_row.get(machine.name) == RECORDS and machine.name not in self._named:
                self._named.add(machine.name)
                member.client.warn(f"step {record.reached}: {estimate.harm(machine, helpful)}")
        slows = member.options.name in self._named
        is_first = member.number == min(guest.number for guest in estimate.guests)
        # A line that is not full shows no more than it did at first.
        if member.client.store.pushes and (slows or (is_first and (estimate.is_full or self._told is None))):
            self._tell_host(estimate.verdict(slows))

    def _machines(self, record: Record) -> list[Offer]:
        """Return an offer of each machine; none if the last round has measured no line."""
        pace, member = self._pace, self._member
        is_judged = member.layout.fitted and member.is_large and not member.hosts
        if not (is_judged and pace.download_rate and pace.upload_rate and record.step_seconds) or record.last:
            return []
        found = {offer.number: offer for offer in record.on_time.values() if offer.upload and offer.step_seconds}
        # The download of a snapshot has taken a part of the host's line.
        if pace.heartbeats.behind() - found.keys():
            return []
        own = Offer(member.site, member.options.name, 0, step_seconds=pace.step_seconds, upload=pace.upload_rate)
        found[member.number] = member.with_data(own)
        return sorted(found.values(), key=lambda offer: (offer.name != member.founder, offer.number))

    def _tell_host(self, verdict: Verdict) -> None:
        """Store the first verdict, and any that differs much from the last."""
        told = self._told
        is_alike = told is not None and told.helps_bucket >= verdict.helps_bucket and told.slows == verdict.slows
        if told is not None and is_alike and told.machines / 2 < verdict.machines < 2 * told.machines:
            return
        self._told = verdict
        self._pace.tasks.spawn(verdicts.write(self._member.client, self._member.site, verdict))


class _Estimate:
    """Forecasts for some of the machines of a round, from the rates that one of them has measured."""

    def __init__(self, pace: Pace, machines: Sequence[Offer], step_seconds: float) -> None:
        self._member = member = pace.member
        self._machines = machines
        self._step_seconds = step_seconds
        self._at_host = member.founder if member.client.store.pushes else None
        self.guests = [machine for machine in machines if machine.name != self._at_host]
        self._host_rate = pace.download_rate * len(self.guests)
        self.is_full = member.client.store.pushes and pace.download_rate < FULL * pace.upload_rate
        self._lines = Lines(pace.upload_rate, pace.download_rate, store_trains=len(self.guests) < len(machines))
        if self.is_full:
            self._lines = replace(self._lines, down=DOWNLOAD * pace.upload_rate, store_up=self._host_rate)

    def of(self, machines: Sequence[Offer], lines: Lines | None = None) -> RunForecast:
        """Return the forecast for a run of some machines."""
        up = min((machine.upload for machine in machines if machine.name != self._at_host), default=math.inf)
        work = sum(min(self._step_seconds / machine.step_seconds, 1.0) for machine in machines)
        lines = replace(lines or self._lines, up=up)
        member = self._member
        return traffic.forecast(lines, len(machines), member.layout.numel, self._step_seconds, work, member.small_bytes)

    def helpful(self) -> list[Offer]:
        """Return the two machines with the best lines, and each further one with which the run stays about as fast."""
        machines = list(self._machines)
        if self.of(machines).quarter.seconds < MEASURABLE:
            return machines
        # Lines within a factor of two keep the order of their numbers, which noise cannot change.
        fastest = max(guest.upload for guest in self.guests)
        machines.sort(key=lambda each: int(math.log2(fastest / each.upload)) if each in self.guests else -1)
        helpful, waiting = machines[:2], machines[2:]
        best = self.of(helpful).speedup
        while waiting:
            # Rounds grow in jumps, for which only the next few machines together may make up.
            ways = ([*helpful, *waiting[:count]] for count in range(1, len(waiting) + 1))
            if any(self.of(way).speedup >= MARGIN * best for way in ways):
                helpful.append(waiting[0])
                best = max(best, self.of(helpful).speedup)
            del waiting[0]
        return helpful

    def verdict(self, slows: bool) -> Verdict:
        """Return what the host is told about its line."""
        member = self._member
        lines = replace(self._lines, store_up=self._host_rate)
        most = traffic.capacity(lines, member.layout.numel, self._step_seconds, member.small_bytes)
        at_bucket = self.of(self._machines, replace(self._lines, store_up=math.inf, store_trains=False))
        at_host = self.of(self._machines)
        # A busy processor also slows a short download, so its rate is only a lower bound.
        is_full = self.is_full and at_host.quarter.seconds >= MEASURABLE
        helps_bucket = is_full and MARGIN * at_bucket.speedup > at_host.speedup
        return Verdict(member.options.name, self._mbit(self._host_rate), most, is_full, helps_bucket, slows)

    def harm(self, machine: Offer, others: Sequence[Offer]) -> str:
        """Say why a machine makes the run slower, and what would help."""
        slower = self.of([*others, machine])
        loss = 1 - slower.speedup / self.of(others).speedup
        effect = f"with it, rounds need {FRAGMENTS * slower.rung.interval} steps, and the run learns about {loss:.0%} more slowly"
        cause = f"it sends {self._mbit(machine.upload):,.3g} Mbit/s"
        # A download that is about as fast as the upload does not show which of the two lines has limited it.
        remedy = "use a faster line there or at the host" if self._member.client.store.pushes else "use a faster line"
        if self.is_full:
            cause = f"the host's line sends about {self._mbit(self._host_rate):,.3g} Mbit/s, which serves {len(others)} machines"
            remedy = "host on a machine with a faster upload, use a bucket"
        if any(other.data == machine.data for other in others):
            remedy = f"stop it, {remedy}"
        return f"machine {machine.name} slows the run: {cause}; {effect}; {remedy}, or train fewer weights (LoRA)"

    def _mbit(self, rate: float) -> float:
        return rate * 8e-6

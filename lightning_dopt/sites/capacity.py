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
from lightning_dopt_command.store.client import now
from lightning_dopt_command.store.log import Offer, Record

from . import traffic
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


class LineNotice:
    """Names the machines that make the run slower.

    Args:
        pace: Pace of this site, with the rates of its last round.
    """

    def __init__(self, pace: Pace) -> None:
        self._pace = pace
        self._member = pace.member
        self._judged = -math.inf
        self._in_a_row: dict[str, int] = {}
        self._named: set[str] = set()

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
            # A full host is the fault of no single machine, so only the surplus ones hear of it.
            is_of_interest = machine.number == member.number or is_overloaded or not estimate.is_full
            if is_of_interest and self._in_a_row.get(machine.name) == RECORDS and machine.name not in self._named:
                self._named.add(machine.name)
                member.client.warn(f"step {record.reached}: {estimate.harm(machine, helpful)}")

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

    def of(self, machines: Sequence[Offer]) -> RunForecast:
        """Return the forecast for a run of some machines."""
        up = min((machine.upload for machine in machines if machine.name != self._at_host), default=math.inf)
        work = sum(min(self._step_seconds / machine.step_seconds, 1.0) for machine in machines)
        lines = replace(self._lines, up=up)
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

    def harm(self, machine: Offer, others: Sequence[Offer]) -> str:
        """Say why a machine makes the run slower, and what would help."""
        slower = self.of([*others, machine])
        loss = 1 - slower.speedup / self.of(others).speedup
        effect = f"with it, rounds need {FRAGMENTS * slower.rung.interval} steps, and the run learns about {loss:.0%} more slowly"
        cause = f"it sends {8e-6 * machine.upload:,.3g} Mbit/s"
        # A download that is about as fast as the upload does not show which of the two lines has limited it.
        remedy = "use a faster line there or at the host" if self._member.client.store.pushes else "use a faster line"
        if self.is_full:
            cause = (
                f"the host's line sends about {8e-6 * self._host_rate:,.3g} Mbit/s, which serves {len(others)} machines"
            )
            remedy = "host on a machine with a faster upload, use a bucket"
        if any(other.data == machine.data for other in others):
            remedy = f"stop it, {remedy}"
        return f"machine {machine.name} slows the run: {cause}; {effect}; {remedy}, or train fewer weights (LoRA)"

"""Whether further machines pay off: a site judges itself by the lines that the run has measured.

A host's line shows only when it is full. A machine that receives more slowly than it sends shares that line with the others,
since no common line is slower down than up. Until then the host is taken to be fast enough.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from dataclasses import replace

from lightning_dopt.errors import RefusalError
from lightning_dopt.sync import payoff
from lightning_dopt.sync.ladder import FRAGMENTS
from lightning_dopt_command.store import verdicts
from lightning_dopt_command.store.client import now
from lightning_dopt_command.store.log import Offer, Record
from lightning_dopt_command.store.verdicts import Verdict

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
OBVIOUS = 20.0
"""Such seconds from which one record is evidence enough."""
FIRST_SECONDS = 600.0
"""The time after its first round in which a machine may be turned away. A line that is slow later may recover."""


class PayoffNotice:
    """Warns once if the rounds are too long for any other machine to pay off."""

    def __init__(self, pace: Pace) -> None:
        self._warn = pace.client.warn
        self._in_a_row = 0

    def on_applied(self, record: Record) -> None:
        """Take the next record."""
        setting = record.setting
        samples = [offer.samples for offer in record.counted if offer.step == record.step]
        # Stretched rounds last only while a machine catches up.
        if self._in_a_row >= RECORDS or setting is None or setting.stretched or not any(samples):
            return
        line = payoff.warning(sum(samples) / max(samples), FRAGMENTS * setting.interval)
        if line is None:
            self._in_a_row = 0
            return
        self._in_a_row += 1
        if self._in_a_row == RECORDS:
            self._warn(f"step {record.reached}: {line}")


class Admission:
    """Ends a site that has just joined, if it makes the run slower. Machines are admitted in the order of their numbers.

    Args:
        pace: Pace of this site, with the rates of its last round.
    """

    def __init__(self, pace: Pace) -> None:
        self._pace = pace
        self._member = pace.member
        self._began: float | None = None
        self._judged = -math.inf
        self._in_a_row = 0
        self._has_warned = False
        self._told: Verdict | None = None

    async def on_applied(self, record: Record) -> None:
        """Judge this site after a round in which it has sent a change.

        Raises:
            ValueError: it is turned away.
        """
        member = self._member
        if self._began is None:
            self._began = now()
        machines = self._machines(record)
        # Rounds that follow each other so quickly do no harm, and judging each would cost more than they do.
        if len(machines) < 2 or now() - self._judged < MEASURABLE / 2:
            return
        self._judged = now()
        (own,) = (machine for machine in machines if machine.number == member.number)
        estimate = _Estimate(self._pace, machines, record.step_seconds)
        admitted = estimate.admitted()
        seconds = estimate.of(machines).quarter.seconds
        is_surplus = own not in admitted and seconds >= MEASURABLE
        self._in_a_row = self._in_a_row + 1 if is_surplus else 0
        is_sure = is_surplus and (seconds >= OBVIOUS or self._in_a_row >= RECORDS)
        has_own_data = all(machine.data != own.data for machine in admitted)
        leaves = is_sure and not (has_own_data or member.options.stay) and now() - self._began < FIRST_SECONDS
        if member.client.store.pushes and (leaves or own is estimate.guests[0]):
            await self._tell_host(estimate.verdict(leaves))
        if not is_sure:
            return
        line = estimate.harm([*admitted, own], admitted)
        if leaves:
            raise RefusalError(
                f"machine {own.name} is turned away: {line}; to train all the same, use `dopt join --stay` or stay=True"
            )
        if not self._has_warned:
            self._has_warned = True
            reason = "; it stays, since no other machine has its data" if has_own_data else ""
            member.client.warn(f"step {record.reached}: {line}{reason}")

    def _machines(self, record: Record) -> list[Offer]:
        """Return an offer of each machine in the order of admission; none if the last round has measured no line."""
        pace, member = self._pace, self._member
        is_judged = member.rules.has_capacity and member.layout.fitted and member.is_large and not member.hosts
        if not (is_judged and pace.download_rate and pace.upload_rate and record.step_seconds) or record.last:
            return []
        found = {offer.number: offer for offer in record.on_time.values() if offer.upload and offer.step_seconds}
        # The download of a snapshot has taken a part of the host's line.
        if pace.heartbeats.behind() - found.keys():
            return []
        own = Offer(member.site, member.options.name, 0, step_seconds=pace.step_seconds, upload=pace.upload_rate)
        found[member.number] = member.with_data(own)
        return sorted(found.values(), key=lambda offer: (offer.name != member.founder, offer.number))

    async def _tell_host(self, verdict: Verdict) -> None:
        """Store the first verdict, and any that differs much from the last."""
        told = self._told
        is_alike = told is not None and told.helps_bucket >= verdict.helps_bucket and not verdict.leaves
        if told is not None and is_alike and told.machines / 2 < verdict.machines < 2 * told.machines:
            return
        self._told = verdict
        writing = self._pace.tasks.spawn(verdicts.write(self._member.client, self._member.site, verdict))
        if verdict.leaves:
            await asyncio.wait([writing], timeout=MEASURABLE)


class _Estimate:
    """Forecasts for some of the machines of a round, from the rates that one of them has measured."""

    def __init__(self, pace: Pace, machines: Sequence[Offer], step_seconds: float) -> None:
        self._member = member = pace.member
        self._machines = machines
        self._step_seconds = step_seconds
        self._at_host = member.founder if member.client.store.pushes else None
        self.guests = [machine for machine in machines if machine.name != self._at_host]
        self._host_rate = pace.download_rate * len(self.guests)
        self._is_full = member.client.store.pushes and pace.download_rate < FULL * pace.upload_rate
        self._lines = Lines(pace.upload_rate, pace.download_rate, store_trains=len(self.guests) < len(machines))
        if self._is_full:
            self._lines = replace(self._lines, down=DOWNLOAD * pace.upload_rate, store_up=self._host_rate)

    def of(self, machines: Sequence[Offer], lines: Lines | None = None) -> RunForecast:
        """Return the forecast for a run of some machines."""
        up = min((machine.upload for machine in machines if machine.name != self._at_host), default=math.inf)
        work = sum(min(self._step_seconds / machine.step_seconds, 1.0) for machine in machines)
        lines = replace(lines or self._lines, up=up)
        member = self._member
        return traffic.forecast(lines, len(machines), member.layout.numel, self._step_seconds, work, member.small_bytes)

    def admitted(self) -> list[Offer]:
        """Return the first two machines, and each further one with which the run stays about as fast as it can be."""
        admitted, waiting = list(self._machines[:2]), list(self._machines[2:])
        best = self.of(admitted).speedup
        while waiting:
            # Rounds grow in jumps, for which only the next few machines together may make up.
            ways = ([*admitted, *waiting[:count]] for count in range(1, len(waiting) + 1))
            if any(self.of(way).speedup >= MARGIN * best for way in ways):
                admitted.append(waiting[0])
                best = max(best, self.of(admitted).speedup)
            del waiting[0]
        return admitted

    def verdict(self, leaves: bool) -> Verdict:
        """Return what the host is told about its line."""
        member = self._member
        lines = replace(self._lines, store_up=self._host_rate)
        most = traffic.capacity(lines, member.layout.numel, self._step_seconds, member.small_bytes)
        at_bucket = self.of(self._machines, replace(self._lines, store_up=math.inf, store_trains=False))
        at_host = self.of(self._machines)
        # A busy processor also slows a short download, so its rate is only a lower bound.
        is_full = self._is_full and at_host.quarter.seconds >= MEASURABLE
        helps_bucket = is_full and MARGIN * at_bucket.speedup > at_host.speedup
        return Verdict(member.options.name, self._mbit(self._host_rate), most, is_full, helps_bucket, leaves)

    def harm(self, with_own: Sequence[Offer], others: Sequence[Offer]) -> str:
        """Say why this machine makes the run slower, and what would help."""
        slower = self.of(with_own)
        loss = 1 - slower.speedup / self.of(others).speedup
        effect = f"with it, rounds need {FRAGMENTS * slower.rung.interval} steps, and the run learns about {loss:.0%} more slowly"
        if self._is_full:
            return (
                f"the host's line sends about {self._mbit(self._host_rate):,.3g} Mbit/s, which serves {len(others)} machines; "
                f"{effect}; host on a machine with a faster upload, use a bucket, or train fewer weights (LoRA)"
            )
        line = f"it sends {self._mbit(self._lines.up):,.3g} Mbit/s and receives {self._mbit(self._lines.down):,.3g}"
        # A download that is about as fast as the upload does not show whose line has limited it.
        where = " here or at the host" if self._member.client.store.pushes else ""
        return f"{line}; {effect}; use a faster line{where}, or train fewer weights (LoRA)"

    def _mbit(self, rate: float) -> float:
        return rate * 8e-6

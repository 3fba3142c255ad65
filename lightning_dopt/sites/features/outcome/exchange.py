"""Share the observations of the self-check through the store. No step and no round waits for that."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from itertools import count

from lightning_dopt.sites.features.outcome.observations import Observations, Report
from lightning_dopt.sites.features.outcome.verdict import Judge, Verdict, came_before, leak_between
from lightning_dopt.sites.joining import RunEntry
from lightning_dopt_command.store.client import Client, now
from lightning_dopt_command.store.log import CHECKS
from lightning_dopt_command.store.stores import BucketStore

SECONDS, BUCKET_SECONDS, LONGEST_PAUSE = 1.0, 30.0, 300.0
"""Seconds between two exchanges at first. The pause grows with the length of the run, and with its machines."""
LAST_WAIT = 15.0
"""Seconds for which a machine that has finished waits for the last reports of the others."""
_TURNED_AWAY = "turned away"
"""Stands for the data of a machine that leaves after a leak. They end no further machine, and count as new at its next start."""
_KEY = re.compile(r"(\d+)/[0-9a-f]{8}-\d+")


class CheckExchange:
    """Writes this machine's report, reads the others', and warns of each kind of finding once.

    Args:
        entry: This machine's entry into the run.
        allows_leak: Whether the user lets this machine continue after a leak.
    """

    _exchanging: asyncio.Future[None] | None = None
    leak = ""
    """The line that ends this machine, if it has brought a leak to the machines that came before it."""
    _is_first = False
    _at_start: set[str] | None = None
    """The names of the reports that this start has found."""
    _before: Report | None = None
    """The last report of an earlier start."""

    def __init__(self, entry: RunEntry, allows_leak: bool) -> None:
        self._allows_leak = allows_leak
        self.own = Observations(Report(entry.options.name))
        """The thread that trains replaces it as a whole."""
        self.found: dict[str, str] = {}
        """The warnings of other code on this machine, by their kind."""
        self._entry = entry
        self._judge = Judge(entry.number)
        # With a client of its own, a failing request neither warns nor counts as silence of the store.
        self._client = Client(entry.client.store, timeout=0.0, warn=lambda line: None)
        self._client.envelope = entry.client.envelope
        self._client.traffic = entry.client.traffic
        self._others: dict[int, Report] = {}
        self._known: set[str] = set()
        self._written: Report | None = None
        self._numbers = count()
        self._warned: set[str] = set()

    @property
    def verdict(self) -> Verdict:
        """The figures so far."""
        return self._judge.verdict

    async def start(self, is_first: bool) -> None:
        """Begin to exchange in the background."""
        self._is_first = is_first
        self._exchanging = asyncio.ensure_future(self._keep_exchanging())

    async def _keep_exchanging(self) -> None:
        began = now()
        least = BUCKET_SECONDS if isinstance(self._client.store, BucketStore) else SECONDS
        while True:
            pause = max(least, (now() - began) / 10) * max(1.0, len(self._others) / 2)
            await asyncio.sleep(min(pause, LONGEST_PAUSE))
            await self._exchange()

    async def finish(self, awaited: Collection[int]) -> None:
        """Exchange the last reports with the machines that have these numbers, and print the closing line."""
        await self.close()
        with suppress(asyncio.TimeoutError):
            await asyncio.wait_for(self._exchange_last(awaited), LAST_WAIT)
        self._update()
        if self._others or awaited:
            self._entry.client.say(self.verdict.in_words())

    async def _exchange_last(self, awaited: Collection[int]) -> None:
        record = self.own.report.record
        began = now()
        while not self._entry.client.is_cut_off:
            has_exchanged = await self._exchange()
            ended = {number for number, report in self._others.items() if report.record == record}
            if has_exchanged and ended.issuperset(awaited):
                return
            await asyncio.sleep(0.02 + (now() - began) / 4)

    async def _exchange(self) -> bool:
        """Return whether the store has answered. Reading comes first, so that the report has what follows from the others'."""
        try:
            names = list(filter(_KEY.fullmatch, await self._client.names(CHECKS)))
            await self._read(names)
            self._update()
            await self._write(names)
        except OSError:  # the next exchange tries again
            self._update()
            return False
        return True

    async def _read(self, names: list[str]) -> None:
        for name in sorted(names):
            number = int(name.partition("/")[0])
            if name in self._known or name.startswith(f"{self._entry.number}/{self._entry.token}"):
                continue
            report = Report.parse(await self._client.read(f"{CHECKS}/{name}") or b"")
            if number == self._entry.number:
                self._before = report
            elif report is not None:
                self._others[number] = report
        self._known = set(names)
        if self._at_start is None:
            self._at_start = self._known

    def _running(self) -> set[int]:
        """Return the machines that ran before this start, and have reported since. Each does so after a new finding."""
        at_start = self._at_start or set()
        starts = {name.rpartition("-")[0] for name in at_start}
        return {int(name.partition("/")[0]) for name in self._known - at_start if name.rpartition("-")[0] in starts}

    def _update(self) -> None:
        own = replace(self.own, report=replace(self.own.report, findings=self.found.copy()))
        self._judge.judge(own, self._others)
        for kind, line in self.verdict.findings.items():
            if kind not in self._warned:
                self._warned.add(kind)
                self._entry.client.warn(line)

    def _since(self) -> int:
        """Return :attr:`Report.since`, which a restart with the same data keeps."""
        before, own = self._before, self.own.report
        if before is None or not before.data:
            return -1 if self._is_first else own.since
        return before.since if before.data == own.data else own.since

    def _brought_leak(self, own: Report) -> str:
        """Return the line about a leak between this machine and one that came before it."""
        number = self._entry.number
        earlier = came_before(number, {**self._others, number: own})
        if self._is_first:  # only the start that changes its data can be at fault, and only towards those that run
            earlier = earlier.intersection(self._running() if own.since == self.own.report.since else ())
        lines = (leak_between(own, self._others[n]) or leak_between(self._others[n], own) for n in sorted(earlier))
        return next(filter(None, lines), "")

    async def _write(self, names: list[str]) -> None:
        findings = dict(self.verdict.findings)
        report = replace(self.own.report, findings=findings, leaked=self._judge.leaked, since=self._since())
        if leak := self.leak or ("" if self._allows_leak else self._brought_leak(report)):
            report = replace(report, data=_TURNED_AWAY, validation=frozenset(), leaked=frozenset())
        if report == self._written:
            return
        folder = f"{self._entry.number}/"
        await self._client.write(f"{CHECKS}/{folder}{self._entry.token}-{next(self._numbers):010}", report.encode())
        self._written = report
        self.leak = leak  # only now, since the end of this machine would cancel the write
        await self._client.delete([f"{CHECKS}/{name}" for name in names if name.startswith(folder)])

    async def close(self) -> None:
        """End the exchanges."""
        if self._exchanging is not None:
            self._exchanging.cancel()

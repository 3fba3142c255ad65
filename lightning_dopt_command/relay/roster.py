"""The host's list of machines: which number each has, and when they begin an attempt together."""

from __future__ import annotations

import json
import secrets
from contextlib import suppress
from pathlib import Path

from lightning_dopt_command import atomic
from lightning_dopt_command.relay.messages import FAILED, RELEASE, Report, View


class Roster:
    """Follows the reports of the connected launchers.

    Args:
        file: Keeps the numbers, from the first attempt on.
        machines: The number of machines that train.
        first: The machine with number 0; empty if the host only serves.
    """

    def __init__(self, file: Path, machines: int, first: str) -> None:
        self._file = file
        self._first = first
        self._kept = _stored_names(file)
        """The machines that have trained. They keep their numbers while they are away, since they have the ranks' files."""
        if len(self._kept) != machines or first in self._kept[1:]:
            self._kept = self._kept[:1]
        self.names = self._kept + [""] * (machines - len(self._kept))
        if first:
            self.names[0] = first
        self._reports: dict[str, Report] = {}
        self.attempt = ""
        self._starts: list[str] = []
        self._ends: list[str] = []
        self.is_closed = False

    def hear(self, name: str, report: Report) -> None:
        """Take the report of a machine."""
        self._reports[name] = report
        if report.wants_number and name not in self.names:
            self._give_number(name)
        if self.attempt and name in self.names:
            number = self.names.index(name)
            end = report.end if report.start == self._starts[number] else FAILED
            self._ends[number] = self._ends[number] or end
        if all(map(self._is_ready, self.names)):
            self._begin_attempt()

    def lose(self, name: str) -> None:
        """Note that a machine is no longer connected. Its command may still run."""
        self._reports.pop(name, None)

    def view(self) -> View:
        """Return the state for the launchers."""
        reports = self._reports.items()
        return View(
            release=RELEASE,
            names=list(self.names),
            surplus=[name for name, report in reports if report.wants_number and name not in self.names],
            present=[name for name in self.names if name in self._reports],
            ready=list(filter(self._is_ready, self.names)),
            hung=[name for name, report in reports if report.is_hung],
            attempt=self.attempt,
            starts=list(self._starts),
            ends=list(self._ends),
            is_closed=self.is_closed,
        )

    def _give_number(self, name: str) -> None:
        holders = {self._first, *self._kept, *self._reports} - {""}
        # An empty name sorts first, so a machine that is away loses its number only if no other is free.
        free = sorted(other for other in self.names if other not in holders)
        if free:
            self.names[self.names.index(free[0])] = name

    def _is_ready(self, name: str) -> bool:
        report = self._reports.get(name, Report())
        return report.is_ready and not (report.attempt or report.end or report.start in self._starts)

    def _begin_attempt(self) -> None:
        self.attempt = secrets.token_hex(8)
        self._starts = [self._reports[name].start for name in self.names]
        self._ends = [""] * len(self.names)
        self._kept = list(self.names)
        with suppress(OSError):  # with other numbers, the ranks' files travel at the next resume
            atomic.write(self._file, json.dumps(self.names).encode())


def _stored_names(file: Path) -> list[str]:
    with suppress(OSError, ValueError):
        names = json.loads(file.read_bytes())
        if isinstance(names, list) and all(isinstance(name, str) for name in names):
            return names
    return []

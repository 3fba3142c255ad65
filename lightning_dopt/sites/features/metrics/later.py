"""Lets the machines that have ended a run together merge the tests and validations that follow their fit.

A machine cannot know whether another will test too. So each continues its heartbeats until its process ends or its next fit
begins, and a test waits for the machines that are alive.
"""

from __future__ import annotations

import os
import re
from dataclasses import replace
from typing import Any

from lightning_dopt.sites.background import EventLoopThread
from lightning_dopt.sites.features.metrics.exchange import LAST_SILENCE, Merge, Merged, MetricExchange, Others
from lightning_dopt.sites.features.metrics.roster import ENDED, Profile, Roster
from lightning_dopt.sites.joining import RunEntry
from lightning_dopt_command.store.client import Client
from lightning_dopt_command.store.stores import Store

LATER = "metrics/later"
LEAVE_SECONDS = 3.0

_attending: dict[int, Attendance] = {}
"""By process, since a fork does not inherit the thread."""


class Attendance:
    """The heartbeats of a machine after its fit, in a thread of their own. Creating it starts them.

    Args:
        entry: The machine's entry into the run.
        store: A new connection to the run's store.
    """

    last_model = ""
    """The digest of the weights with which the fit has ended."""
    _model = ""
    _exchange: MetricExchange

    def __init__(self, entry: RunEntry, store: Store) -> None:
        self._warn = entry.client.warn
        client = Client(store, entry.client.timeout, self._warn_during_evaluation)
        client.envelope = entry.client.envelope
        client.gives_up = False
        self.roster = Roster(replace(entry, client=client))
        self.background = EventLoopThread()
        self.background.run(self._start())
        _attending[os.getpid()] = self
        self._evaluations = 0

    async def _start(self) -> None:
        self.roster.tasks.spawn(self.roster.beat(lambda: ENDED))

    def _warn_during_evaluation(self, line: str) -> None:
        # The host may end before this process does, which is no trouble.
        if self._model:
            self._warn(line)

    async def begin(self, data: str, digest: str) -> Others:
        """Begin the next evaluation, on the data with this name and the weights with this digest."""
        self._evaluations += 1
        self._model = "last" if digest == self.last_model else digest
        roster = self.roster
        roster.move_to(f"{LATER}/{self._evaluations}")
        self._exchange = MetricExchange(roster)
        await roster.attempt(roster.announce(Profile(roster.entry.options.name, data)), LAST_SILENCE)
        # A stored result could be that of an earlier command, with other code or data.
        return await self._exchange.begin(0, ENDED, decides=False)

    async def merge(self, label: str, value: Any, merge: Merge) -> Merged:
        """Call :meth:`MetricExchange.merge`."""
        return await self._exchange.merge(label, self._model, value, merge)

    async def end(self) -> None:
        """End the evaluation."""
        self._exchange.end(datasets=0)
        await self._exchange.flush()
        await self._exchange.wait_for_readers()
        self._model = ""

    async def _leave(self) -> None:
        await self.roster.leave(LEAVE_SECONDS)
        await self.roster.client.store.close()


def attendance() -> Attendance | None:
    """Return the attendance of this process, if its last fit has ended together with other machines."""
    return _attending.get(os.getpid())


def leave() -> None:
    """End the attendance of this process, if it has one."""
    if (own := _attending.pop(os.getpid(), None)) is not None:
        own.background.run(own._leave())
        own.background.close()


async def forget(roster: Roster) -> None:
    """Delete what this machine has stored for the evaluations of an earlier command."""
    own = re.compile(rf"\d+/(machines|\w+/\d+)/{roster.number}/")
    await roster.client.delete([f"{LATER}/{name}" for name in await roster.names(LATER) if own.match(name)])

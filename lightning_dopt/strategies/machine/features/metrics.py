"""Let a machine take part in the validations of the others. Each loop merges its own kind of metrics through this."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from typing_extensions import override

from lightning_dopt.sites.features.metrics.exchange import MetricExchange
from lightning_dopt.sites.features.metrics.roster import Roster
from lightning_dopt.strategies.machine.features.base import Feature

LEAVE_SECONDS = 3.0


class MetricSharing(Feature):
    """Does nothing until a loop that validates calls :meth:`open`, so that no machine waits for one that never does."""

    # On rank 0 only:
    roster: Roster
    exchange: MetricExchange
    _is_open = False

    def open(self, first: Callable[[], Awaitable[None]] | None = None) -> None:
        """Show the others that this machine validates, after the ``first`` work at the store. In the leader's event loop."""
        self.roster = roster = Roster(self.rounds.entry)
        self.exchange = MetricExchange(roster)
        self._is_open = True

        async def take_part() -> None:
            if first is not None:
                await first()
            await roster.beat(lambda: not self.rounds.site.pace.is_left_behind)

        roster.tasks.spawn(take_part())

    def leave(self) -> None:
        """Tell the other machines not to wait for this one. Not collective."""
        if self._is_open:
            self._is_open = False
            self.rounds.leader.run_alone(self.roster.leave(LEAVE_SECONDS))

    @override
    def close(self, was_interrupted: bool) -> None:
        self.leave()

"""Give a training loop the run's calendar, and the run the loop's progress."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from typing_extensions import override

from lightning_dopt.sites.features import gathering
from lightning_dopt.sites.features.calendar import SiteCalendar
from lightning_dopt.strategies.machine.batches import BatchSums
from lightning_dopt.strategies.machine.features.base import Feature
from lightning_dopt.strategies.machine.position import LengthNotice
from lightning_dopt_command.store.calendar import Calendar

if TYPE_CHECKING:
    from lightning_dopt.strategies.machine.rounds import SiteRounds


class RunCalendar(Feature):
    """Lets the epochs and the end belong to the run."""

    at_site: SiteCalendar

    def __init__(self, rounds: SiteRounds, saved: Mapping[str, Any]) -> None:
        super().__init__(rounds, saved)
        progress = rounds.loop.progress()
        self.at_site = SiteCalendar(progress)
        self.last_step = math.inf
        """The step at which the calendar ends, unless the run is stopped earlier."""
        self._notice = LengthNotice()
        rounds.run(lambda: gathering.announce_length(rounds.entry, progress))

    @override
    def trained(self, count: float, sums: BatchSums) -> None:
        progress = self.rounds.loop.progress()
        if progress is not None:
            self.at_site.take(progress, self.rounds.may_skip)

    @override
    def for_ranks(self) -> dict[str, Any] | None:
        calendar = self.at_site.calendar
        if calendar is None:
            return None
        if not self.rounds.site.ended:
            self._notice.update(calendar, self.at_site.report())
        return calendar.plain()

    @override
    def follow(self, data: dict[str, Any] | None) -> None:
        if data is not None:
            calendar = Calendar.from_plain(data)
            self.last_step = calendar.last_step()
            self.rounds.loop.follow(calendar)

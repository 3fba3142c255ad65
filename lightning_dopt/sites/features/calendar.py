"""Follow the run's calendar: the steps at which its epochs end, and whether it has ended.

Every round leader carries the calendar into the next record (:mod:`..proposal`), also one that does not follow it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean
from typing import Any

from typing_extensions import override

from lightning_dopt.sites.features import gathering
from lightning_dopt.sites.features.base import SiteFeature
from lightning_dopt.sites.fragments import FlatFragment
from lightning_dopt.sites.own_copy import OwnCopy, Saved
from lightning_dopt.sites.start import Start
from lightning_dopt_command.store.calendar import ON_REQUEST, Calendar, LoopReport
from lightning_dopt_command.store.log import Offer, Record

LEAST_KEPT = 0.1
"""This share of a machine's reading always counts, so that a run ends even if all changes from some data are lost."""


class SiteCalendar(SiteFeature):
    """Tells the run how far this machine has read, and ends the site with the run.

    Args:
        progress: The loop's first report; ``None`` for a loop that counts its own steps, and cannot be ended.
    """

    name = "calendar"

    def __init__(self, progress: LoopReport | None) -> None:
        self._progress = progress
        self._epochs_of_copy = 0.0

    @property
    def _stored(self) -> Calendar | None:
        """The calendar after the site's last record, if it follows one."""
        if self._progress is None:
            return None
        return self.site.member.calendar_after(self.site.head)

    @property
    def calendar(self) -> Calendar | None:
        """The calendar that this site follows, if any. Offline it counts only this machine's reading."""
        calendar = self._stored
        apart = self.site.mode.apart
        if calendar is None or apart is None:
            return calendar
        return calendar.alone(self.site.member.site, self.report(), max(apart.step, calendar.step))

    def take(self, progress: LoopReport, skips: bool) -> None:
        """Take the loop's report for the next offers. A loop that ``skips`` reads less in a step of the run."""
        if skips and self.site.mode.is_online:
            progress = replace(progress, rate=progress.rate * self.site.pace.share)
        self._progress = progress

    def report(self, calendar: Calendar | None = None, has_ended: bool = False) -> LoopReport:
        """Return the loop's report as an offer has it, without the decisions that the calendar knows."""
        assert self._progress is not None
        report = replace(self._progress, hosts=self.site.member.hosts)
        if calendar is None or report.decided_at <= calendar.decided_at or not report.decisions:
            report = replace(report, decisions="", decided_at=0)
        if calendar is not None and has_ended and self._ends_run(calendar):
            return report
        return replace(report, ends="")

    def _ends_run(self, calendar: Calendar) -> bool:
        """Return whether the run ends if this machine does: it is the first one, or has reached the first one's limits."""
        assert self._progress is not None
        if self.site.member.number == calendar.first:
            return True
        return self._progress.limits == calendar.script.limits and self._progress.ends != ON_REQUEST

    # ------------------------------------------------------------------ hooks

    @override
    def describe(self, hosted: Saved | None) -> dict[str, Any]:
        if hosted is not None:
            self._epochs_of_copy = gathering.epochs_at(hosted.record, self._progress)
        return {}

    @override
    async def prepare(self, start: Start) -> None:
        """Agree on a calendar, if this machine begins the run, continues it after an end, or finds it without one."""
        site = self.site
        site.counter.has_calendar = site.history.has_calendar = self._progress is not None
        head = site.head
        if start.is_offline:
            return
        if head.step == site.member.start:
            epochs = self._epochs_of_copy
        elif head.calendar and not site.stopped and gathering.continues(head, self._progress, start.wanted_since):
            epochs = head.calendar.epochs
            site.history.continues = head
        elif head.calendar is None and self._progress is not None:  # no machine with a launcher has trained yet
            epochs = gathering.epochs_at(head, self._progress)
        else:
            return
        own = None if self._progress is None else self.report()
        site.member.openings[head.step] = await gathering.open_calendar(site.member, own, head, epochs)

    @override
    def joined(self) -> None:
        calendar = self._stored
        if calendar is not None and self.site.head.reached >= calendar.last_step(self._progress):
            self.site.counter.end_here()
        self._follow()

    @override
    def before_send(self, offer: Offer, fragments: Sequence[FlatFragment]) -> Offer:
        if self._progress is None:
            return offer
        report = self.report(self._stored, self.site.ended and not offer.returns)
        return replace(offer, progress=replace(report, passes=report.passes * self._kept(offer)))

    def _kept(self, offer: Offer) -> float:
        """Return the share of this start's samples that the model has, or will get."""
        site = self.site
        if not site.live.samples:
            return 1.0
        lost = site.live.lost + site.standing.dropped_alone + site.standing.dropped / site.layout.rounds_per_period
        if offer.returns:  # of the steps during its upload, it keeps those that no other site has taken
            lead = max(offer.reached - offer.step, 0)
            lost += fmean(work.samples * max(1 - lead / max(work.steps, 1), 0) for work in site.live.work.values())
        return max(1 - lost / site.live.samples, LEAST_KEPT)

    @override
    async def after_sync(self) -> None:
        self._follow()

    def _follow(self) -> None:
        calendar = self.calendar
        if calendar is None:
            return
        counter = self.site.counter
        counter.estimate = max(calendar.last_step(self._progress), counter.step + 1)
        if calendar.ended:
            counter.end_here()

    @override
    def needs_round(self) -> bool:
        """Stay until all others have sent their last changes, if the run ends with this site."""
        calendar = self._stored
        if calendar is None:
            return False
        if not calendar.ended:
            return self._ends_run(calendar) and self.site.pace.has_stepped
        # A loop that counts its own steps cannot be ended.
        return any(not offer.done and offer.number in calendar.readers for offer in self.site.head.on_time.values())

    @override
    async def finish(self) -> None:
        site = self.site
        calendar = self._stored
        if calendar is not None and site.head.last and site.head.last_returns:
            planned = calendar.script.max_epochs
            if planned and abs(calendar.epochs - min(calendar.forecast.epochs_at(site.step), planned)) > planned / 10:
                site.client.warn(
                    f"the model has {calendar.epochs:.2f} of {planned:g} epochs, since machines have trained apart"
                )
        if site.mode.is_online and not site.head.last:
            site.client.warn(
                f"leaves at step {site.step} while other machines keep training, so its model is not the run's last; "
                "`dopt export` writes that one once the run has ended"
            )

    @override
    async def keep(self, record: Record, copy: OwnCopy | None) -> Record:
        return replace(record, calendar=self.calendar)

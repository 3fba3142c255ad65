"""The record that a closer proposes, from the offers that it has checked. No communication."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

from lightning_dopt_command.store import log
from lightning_dopt_command.store.calendar import Calendar
from lightning_dopt_command.store.log import Offer, Record

from . import averaging, closing, data_sets, differences, fitting
from .member import Member
from .screening import Screen


class Proposal:
    """Weighs the offers of a round, and decides all else that its record says.

    Args:
        member: This site.
        parent: Record of the previous round.
        own: This site's offer.
        offers: The checked offers, on time or late.
        behind: Numbers of the sites that are trying to catch up, according to their heartbeats.
        asking: Those of them that ask for a fresh snapshot.
    """

    def __init__(
        self, member: Member, parent: Record, own: Offer, offers: Sequence[Offer], behind: set[int], asking: set[int]
    ) -> None:
        self.member = member
        self.layout = member.layout
        self.parent = parent
        self.own = own
        self.step = own.step
        self.round = self.layout.round_after(parent)
        self.asking = asking
        self.screen = Screen(parent.usual, self.round.fragments, self.layout.rounds_per_period)
        offers = self.screen.checked(offers, self.step)
        self.offers = offers
        self.on_time = [offer for offer in offers if offer.step == self.step]
        late = [offer for offer in offers if offer.step != self.step and (offer.samples or offer.problem)]
        # A site that has returned from further ahead brings the steps that it took during its upload.
        most_steps = max(self.round.period, self.step - self.round.earlier)
        # In fitted rounds, healthy changes differ too much in age and length for that, and the screen guards the model.
        by_majority = not (self.layout.fitted or self.layout.plan.pools)
        self.listed = closing.weighed([*self.on_time, *late], self.step, most_steps, by_majority)
        # A run ends with the plain mean.
        is_tail = all(offer.reached < self.step for offer in self.on_time)
        if self.layout.fitted and not (is_tail or self.layout.plan.pools):
            self.listed = closing.stretched(self.listed)
        self.counted = [offer for offer in self.listed if offer.weight]
        self.counted_on_time = [offer for offer in self.counted if offer.step == self.step]
        counted_keys = {offer.key for offer in self.counted}
        self.still = closing.still_in_all(offer for offer in offers if offer.key in counted_keys)
        self.returning = [offer for offer in self.listed if offer.returns and not offer.problem]
        self.merged = differences.together([offer for offer in self.returning if offer.share])
        with_shares = {offer.key: offer for offer in self.merged}
        self.listed = tuple(with_shares.get(offer.key, offer) for offer in self.listed)
        # A returning site has its own difference, and so would gain nothing from a sum of two.
        self.sums = member.is_large and len(differences.terms(self.merged)) > 2
        caught_up = {offer.number for offer in self.on_time if offer.samples or offer.returns}
        self.has_site_behind = bool(behind - caught_up)

    def record(self, means: bool, stopped: bool, time: float) -> Record:
        """Return the record; see :class:`~.log.Record` for the arguments."""
        # Means would round written weights.
        if any(offer.written for offer in self.counted):
            means = False
        record = Record(
            step=self.step,
            parent=self.parent.digest,
            offers=self.listed,
            reached=self._reached(),
            step_seconds=data_sets.step_seconds(closing.fastest(self.counted_on_time), self.listed),
            fingerprint=closing.common_fingerprint(self.on_time, len(self.own.fingerprint)),
            means=means and bool(self.counted),
            tail_rounds=self.parent.tail_rounds + 1,
            tail_bytes=self.parent.tail_bytes + self._replay_bytes(means),
            last=stopped or self._all_are_done(),
            stopped=stopped,
            added=self._adding_site(stopped),
            still=self.still,
            time=round(time, 1),
        )
        if record.means:
            record = replace(record, averagers=averaging.averagers(self.member, self.counted_on_time))
        if self._needs_snapshot(record):
            fastest_uploader = max(self.counted_on_time, key=lambda offer: offer.upload, default=self.own)
            record = replace(record, snapshot=fastest_uploader.site, tail_rounds=0, tail_bytes=0)
        record = self._with_sizes(self._with_setting(record))
        return replace(record, calendar=self._calendar(record))

    def _calendar(self, record: Record) -> Calendar | None:
        """Add the machines' reports to the calendar."""
        calendar = self.member.calendar_after(self.parent)
        reports = {}
        strides = [0.0]
        for offer in sorted(self.offers, key=lambda offer: offer.step):
            report = offer.progress
            if report is None or offer.problem in (log.DAMAGED, log.OTHER_HISTORY):
                continue
            # The run does not wait for the data of a machine that adds nothing.
            if fitting.is_too_slow(offer.step_seconds, record.step_seconds) and not report.ends:
                continue
            reached = offer.reached
            if offer.step != self.step:
                # It is a round old. The run would count on reading that the machine may never send.
                if calendar is not None and calendar.knows_better(offer.site, offer.step):
                    continue
                report = replace(report, ends="")
                reached = record.reached
            if offer.step_seconds > closing.SLACK * record.step_seconds > 0:
                strides.append(offer.step_seconds / record.step_seconds)
            # A slow machine has offered ahead of its step, and a late one has trained on since its offer.
            ahead = 0 if offer.returns else max(reached - report.step, 0)
            passes = report.passes + report.rate * ahead
            reports[offer.site] = replace(report, passes=passes)
        if calendar is None:
            return Calendar.opening(record.reached, 0.0, reports) if reports else None
        notice = None
        # Otherwise a machine has returned from further ahead, and all others jump to its step.
        if record.reached <= self.step:
            notice = self.round.delay + math.ceil(2 * max(strides))
        return calendar.following(record.reached, reports, self.round.period, notice)

    def _reached(self) -> int:
        steps = [self.parent.reached, min(self.own.reached, self.step)]
        steps += [offer.reached for offer in (*self.counted, *self.returning)]
        return max(steps)

    def _adding_site(self, stopped: bool) -> str:
        # No later round would bring the steps that sites have taken with these weights.
        if stopped:
            return ""
        return next((offer.site for offer in self.counted_on_time if offer.adds), "")

    def _all_are_done(self) -> bool:
        readable = [offer for offer in self.on_time if offer.problem != log.DAMAGED or offer.site == self.own.site]
        return all(offer.done for offer in readable)

    def _replay_bytes(self, means: bool) -> int:
        """Return the bytes by which this round brings the next snapshot nearer: at least those of its replay."""
        pieces = self.round.pieces
        nbytes = sum(piece.of(offer).nbytes for piece in pieces for offer in self.counted)
        if means:
            # The store keeps the changes too, until a snapshot replaces them. A far better link uploads that quickly.
            is_cheap = averaging.averagers(self.member, self.counted_on_time)
            nbytes = max(sum(piece.tail_bytes for piece in pieces), nbytes if is_cheap else 0)
        models = 1 if self.sums else len(differences.terms(self.merged))
        return nbytes + models * self.member.return_bytes

    def _needs_snapshot(self, record: Record) -> bool:
        if record.last or self.asking.difference(self.parent.served):
            return True
        # New snapshots would delete the one that a site is downloading, and the rounds that it is about to replay.
        if self.has_site_behind:
            return False
        return record.tail_rounds >= closing.SNAPSHOT_ROUNDS and record.tail_bytes >= self.layout.snapshot_bytes

    def _with_setting(self, record: Record) -> Record:
        """Add the samples, the returning site, the setting of the next round, and the arguments of the outer step."""
        layout = self.layout
        # The offers of each fragment count the same samples again.
        samples = self.parent.samples + sum(offer.samples for offer in self.counted) / layout.rounds_per_period
        if self.returning:
            first, *others = (offer.site for offer in self.returning)
            record = replace(record, returned=first, also_returned=tuple(others), sums_returns=self.sums)
            samples += sum(offer.samples_alone for offer in self.returning)
        if layout.fitted:
            present = layout.setting_after(self.parent)
            setting = fitting.choose(
                present,
                layout.slots,
                self.counted_on_time,
                record.step_seconds,
                record.reached,
                self.has_site_behind,
                self.member.home_transfer,
            )
            store = self.member.client.store
            if store.bills and not store.pushes:
                setting = replace(
                    setting, interval=fitting.spaced(setting.interval, record.step_seconds, record.reached)
                )
            record = replace(record, setting=setting)
        replicas = layout.fragments[0].sender.for_momentum(closing.replicas(self.counted))
        without_momentum = tuple(name for fragment in self.round.fragments for name in fragment.without_momentum)
        return replace(record, samples=samples, replicas=replicas, without_momentum=without_momentum)

    def _with_sizes(self, record: Record) -> Record:
        """Add the usual size of changes, and what sites need to find their cheapest way into the run."""
        returns = dict(self.parent.last_returns) | {offer.number: offer.reached for offer in self.returning}
        # The last model of a run stays as it was trained.
        if record.snapshot and self.member.compacts and not (record.last or record.is_tail):
            record = replace(record, compact=True, exact=self.member.unmoving)
        return replace(
            record,
            usual=self.screen.following(self.listed, bool(record.added)),
            total_bytes=self.parent.total_bytes + self._replay_bytes(record.means),
            served=tuple(sorted(self.asking)),
            last_returns=tuple(sorted(returns.items())),
        )

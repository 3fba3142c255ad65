"""Let a machine take part in the validations of the others. Each loop merges its own kind of metrics through this."""

from __future__ import annotations

from torch import nn
from typing_extensions import override

from lightning_dopt.engine.equal import digests
from lightning_dopt.sites.features.metrics import later
from lightning_dopt.sites.features.metrics.best import BestExchange
from lightning_dopt.sites.features.metrics.exchange import MetricExchange
from lightning_dopt.sites.features.metrics.roster import ENDING, Roster
from lightning_dopt.sites.patience import LONGEST_WAIT
from lightning_dopt.strategies.machine.datasets import keyed_hash
from lightning_dopt.strategies.machine.features.base import Feature
from lightning_dopt.strategies.machine.features.reporter import reporter_of
from lightning_dopt.strategies.machine.tensors import is_plain, whole


def digest_of(module: nn.Module) -> str:
    """Return a digest of all parameters of a module. Collective if they are sharded."""
    return keyed_hash("", [digests([whole(parameter)]) for parameter in module.parameters() if is_plain(parameter)])


class MetricSharing(Feature):
    """Does nothing until a loop that validates calls :meth:`open`, so that no machine waits for one that never does."""

    # On rank 0 only:
    roster: Roster
    exchange: MetricExchange
    best: BestExchange
    _is_open = False

    async def open(self) -> int:
        """Show the others that this machine validates. Return the datasets that its scores so far cover."""
        site = self.rounds.site
        self.roster = roster = Roster(self.rounds.entry)
        self.exchange = MetricExchange(roster)
        self.best = BestExchange(roster)
        self._is_open = True

        async def take_part() -> None:
            await self.best.withdraw()
            await later.forget(roster)
            # A machine at its end may wait for the last round of one that validates, so that must not wait for it.
            await roster.beat(lambda: ENDING if site.ended else 2 * site.step, self._is_awaited)

        roster.tasks.spawn(take_part())
        if not site.mode.is_online:
            return 1
        return await roster.attempt(self.exchange.datasets_before(), LONGEST_WAIT) or 0

    def _is_awaited(self) -> bool:
        site = self.rounds.site
        reporter = reporter_of(self.rounds)
        is_hung = reporter is not None and reporter.idleness.is_hung
        return site.mode.is_online and not site.pace.is_left_behind and not is_hung

    async def has_others(self) -> bool:
        """Complete the last validation, and return whether the run has had other machines."""
        await self.exchange.flush()
        await self.roster.attempt(self.roster.look(), LONGEST_WAIT)
        return bool(self.roster.others)

    def leave(self, may_test: bool) -> None:
        """Tell the other machines that no further validation of this fit will come. Not collective."""
        if not self._is_open:
            return
        self._is_open = False
        rounds = self.rounds
        stays = may_test and rounds.site.head.last and rounds.leader.run_alone(self.has_others())
        rounds.leader.run_alone(self.roster.leave(0.0 if stays else later.LEAVE_SECONDS))
        if stays:
            later.Attendance(rounds.entry, rounds.connect(is_named=False))

    @override
    def after_last_hooks(self, all_have_written: bool) -> None:
        """Note the last weights. Machines round them differently, so only their origin shows that they are the same."""
        self.leave(may_test=True)
        attendance = later.attendance()
        if self.rounds.leader.tell(attendance is not None)[0]:
            digest = digest_of(self.rounds.loop.module)
            if attendance is not None:
                attendance.last_model = digest

    @override
    def close(self, was_interrupted: bool) -> None:
        self.leave(may_test=False)

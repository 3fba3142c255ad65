"""Decides which syncs belong to an optimizer step."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from lightning_dopt.comm.world import Comm
from lightning_dopt.compress.allocation import RankAllocation
from lightning_dopt.engine.sync_runner import SyncRunner
from lightning_dopt.errors import RefusalError
from lightning_dopt.plan import Sync


class Due:
    """Asks the schedules of an engine's syncs, and remembers what they have read.

    Args:
        runners: The syncs.
        lr: Gives the learning rate that schedules read.
        distance: Measures how far replicas are apart and the norm of their mean, given the step. Collective.
    """

    def __init__(
        self,
        runners: Sequence[SyncRunner],
        lr: Callable[[], float],
        distance: Callable[[int], Comm[tuple[float, float]]],
    ) -> None:
        self.runners = runners
        self.lr = lr
        self.distance = distance
        self.far: dict[str, bool] = {}
        """For each schedule that measures the distance of the replicas, whether it is above the threshold."""
        self.ends: dict[str, int] = {}
        """For each schedule with rounds of varying length, the step at which its current round ends."""
        self._in_rounds = [runner for runner in runners if runner.sync.when.in_rounds]
        for runner in self._in_rounds:
            if runner.sync.when.reads_rank:
                # This refuses a wrong codec before training.
                _reduction(runner)
        self._first_bytes = {runner.label: runner.message_bytes for runner in runners}

    def due(self, sync: Sync, step: int) -> bool:
        """Whether the sync belongs to this step; for schedules that measure, whether the distance is above theirs."""
        when = sync.when
        return self.may_be_due(sync, step) and (not when.measured or self.far[repr(when)])

    def may_be_due(self, sync: Sync, step: int) -> bool:
        """Whether the sync belongs to this step, or is measured at it; yes while the length of its round is unknown."""
        when = sync.when
        if self._in_rounds and when.in_rounds:
            return step >= self.ends.get(repr(when), 0)
        return when.due(step)

    def begin_rounds(self, step: int, only_by_size: bool = False) -> None:
        """If rounds of unequal length begin with the coming step, ask the schedules how long they are."""
        for runner in self._in_rounds:
            when = runner.sync.when
            if only_by_size and not when.reads_size:
                continue
            if step >= self.ends.get(repr(when), 0):
                lr = self.lr() if when.reads_lr else 0.0
                self.ends[repr(when)] = step + when.length(lr, step, self._message_share(runner))

    def _message_share(self, runner: SyncRunner) -> float:
        """Return the argument ``share`` of the schedule's ``length``: how the messages have shrunk since the first."""
        when = runner.sync.when
        if when.reads_rank:
            return _reduction(runner)
        if when.reads_size and self._first_bytes[runner.label]:
            return runner.message_bytes / self._first_bytes[runner.label]
        return 1.0

    def measure(self, step: int) -> Comm[None]:
        """Ask once per step how far replicas are apart, if a schedule wants to know."""
        asking = []
        for runner in self.runners:
            when = runner.sync.when
            if when.measured and when.due(step):
                asking.append(when)
        if asking:
            distance, norm = yield from self.distance(step)
            self.far = {repr(when): when.too_far(distance, norm) for when in asking}


def _reduction(runner: SyncRunner) -> float:
    """Return the reduction of the rank in the largest message of a sync.

    Raises:
        ValueError: the codec of the sync does not adapt its rank.
    """
    allocation = None
    if runner.lanes:
        largest = max(runner.lanes, key=lambda lane: lane.lane.numel)
        allocation = largest.channel.encoder.allocation
    if not isinstance(allocation, RankAllocation):
        sync = runner.sync
        raise RefusalError(
            f"Sync(when={sync.when!r}, codec={sync.codec!r}): needs a codec with MeanRank(...), and no sites"
        )
    return allocation.reduction

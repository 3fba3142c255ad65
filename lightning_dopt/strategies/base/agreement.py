"""Agreement of all ranks between two steps: to follow what the user's code has done to the module."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass

from lightning_dopt.comm.leave_out import LeaveOut
from lightning_dopt.engine.gradient_exchange import GradientExchange
from lightning_dopt.processes.watch import Watch
from lightning_dopt.strategies.base.changes import Changes
from lightning_dopt.strategies.base.driver import LoopDriver
from lightning_dopt.strategies.base.flags import AtSyncs, FlagExchange, Pending
from lightning_dopt.strategies.base.places import Place, refuse_places


@dataclass(frozen=True, kw_only=True)
class Ranks:
    """The ranks of one fit, as a replica sees them.

    Args:
        size: Their number.
        flags: Sends a few numbers to all.
        watch: Is told when this rank waits for all others.
        in_step: Whether there are several, which all take the same steps.
        may_miss_some: Whether a step or a round may take place without some of them.
        is_interrupted: Returns whether the run has failed.
        is_stopping: Returns whether they save because of a signal.
        on_any: Returns whether a value is true on any of them. Collective.
        share_start: Gives all the weights of the first. Collective.
    """

    size: int
    flags: FlagExchange
    watch: Watch | None
    in_step: bool
    may_miss_some: bool = False
    is_interrupted: Callable[[], bool]
    is_stopping: Callable[[], bool]
    on_any: Callable[[bool], bool]
    share_start: Callable[[], object]


@dataclass(eq=False, repr=False)
class Agreement:
    """Exchanges a few numbers where the ranks of one fit synchronize anyway, and acts on them alike on all ranks.

    Args:
        ranks: The ranks.
        driver: Has the present engine, and knows of written weights.
        changes: Finds and follows changes of the set of trainable parameters.
        look_for_writes: Looks for weights that the user's code has written.
    """

    ranks: Ranks
    driver: LoopDriver
    changes: Changes
    look_for_writes: Callable[[], None]

    def __post_init__(self) -> None:
        self._at_syncs = AtSyncs(self.is_due, self._before_step)
        self._last_step: int | None = None

    def fit_to_plan(self) -> None:
        """Hide the exchange behind the steps, if the plan does that with its messages."""
        engine = self.driver.engine
        # Between two machines gossip is a mean of all, so ranks agree in each step.
        hides_each_step = any(sync.apply.order == "awc" and sync.when.period == 1 for sync in engine.plan)
        hides_messages = engine.plan.overlaps or (hides_each_step and engine.together)
        self._at_syncs.late = hides_messages or engine.world.leave_out is not None

    def before_batch(self) -> None:
        """Agree if all ranks synchronize in the next step anyway. Collective."""
        if self.ranks.in_step:
            self._at_syncs.before_batch()

    def after_step(self) -> None:
        """Act on the last agreement already now, if :meth:`before_batch` would. Collective."""
        self._at_syncs.end_earlier()

    def close(self) -> None:
        """Forget an agreement that no step has needed."""
        self._at_syncs.close()

    def is_due(self) -> bool:
        """Return whether ranks agree before the next step, because they synchronize in it anyway."""
        engine = self.driver.engine
        if engine.world.leave_out is not None:
            # Ranks send their request with a sync, and look for those of the others in the step after it.
            return engine.communicates() or engine.communicates(engine.step)
        return engine.waits_for_all()

    def _before_step(self) -> Pending:
        """Start to agree before a step with a sync. If the plan's messages can carry a request, send only that."""
        self.look_for_writes()
        engine = self.driver.engine
        if self._at_syncs.late and self.driver.writes.can_restart and self.changes.has_frozen:
            # The ranks follow it only at their next agreement. Until then, no round may move the layer.
            self.driver.writes.write()
        if self._at_syncs.late and engine.only_applies:
            # Flags leave with a message and are read at its apply, so that they have as long to travel.
            return lambda: None
        requests = engine.agreement_requests
        has_changed = requests is not None and self.changes.trained_changed
        # New layers need mean gradients in this very step. All ranks add them alike, so none has to be asked.
        if requests is None or (has_changed and engine.world.leave_out is None and self.changes.has_new_layers):
            return self._noting_missed_step(self._start(Place.BATCH))
        return self._start_on_request(has_changed, requests)

    def _noting_missed_step(self, wait: Pending) -> Pending:
        """If the last batch took no step here, tell the ranks that may have taken one, and would wait in it for ever."""
        step = self.driver.engine.step
        has_missed = step == self._last_step and not self.driver.automatic and not self._at_syncs.late
        self._last_step = step
        watch = self.ranks.watch
        if watch is None or not has_missed:
            return wait

        def wait_with_note() -> None:
            with watch.resting(step):
                wait()

        return wait_with_note

    def compare_places(self, place: Place, follows: bool) -> None:
        """Check that all ranks have reached the same place: one with fewer batches would wait for ever.

        Args:
            place: That of this rank.
            follows: Whether the plan may follow changes of the module now.
        """
        self.look_for_writes()
        if self.ranks.size == 1:
            self.driver.writes.protect()
        if not self.ranks.in_step or self.ranks.is_interrupted():
            return
        with ExitStack() as stack:
            if self.ranks.watch is not None:
                stack.enter_context(self.ranks.watch.resting(self.driver.engine.step, self.driver.loop.call_at(place)))
            wait = self._start(place, follows)
            wait()

    def _start_on_request(self, trainable_changed: bool, requests: LeaveOut | GradientExchange) -> Pending:
        """Agree only after a round in which a rank has asked for it. The request travels with what is sent anyway."""
        requests.asks = trainable_changed or self.driver.writes.was_written()

        def wait_if_asked() -> None:
            if requests.asked:
                requests.asked = False
                wait = self._start(Place.BATCH)
                wait()

        return wait_if_asked

    def _start(self, place: Place, follows: bool = True) -> Pending:
        """Start to exchange the place and the flags of each rank."""
        step = self.driver.engine.step
        has_changed = self.changes.trained_changed and self.driver.loop.shows_frozen
        flags = [place.at(step), has_changed]
        pending = self.ranks.flags.gather(flags, self.driver.writes, holds_step=place == Place.BATCH)

        def wait() -> None:
            reached, *news = pending()
            trainable_changed, any_written = map(any, news)
            refuse_places(reached, self.driver.loop.call_at)
            if not follows:
                return
            has_restarted = trainable_changed and self.changes.follow()
            if any_written and not has_restarted:
                self.driver.writes.restart()

        return wait

"""Thread-safe hub in real time: workers push from several threads and wait for the answer."""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass

from torch import Tensor

from lightning_dopt._utils.checks import check_int
from lightning_dopt.comm.world import SyncError

from .hub import Hub, Push


@dataclass(frozen=True)
class Answer:
    """Answer of the hub to a push: the start of the worker's next phase.

    Args:
        reference: One vector per lane; read-only, as workers share it.
        version: Version of the reference.
        steps: Optimizer steps of the next phase.
        done: Whether training has reached its total number of steps.
    """

    reference: list[Tensor]
    version: int
    steps: int
    done: bool


class RealTimeHub:
    """Runs a :class:`Hub` in real time, with one thread per worker.

    Args:
        hub: The hub.
        total_steps: Total optimizer steps of all workers after which answers have ``done`` set; 0 never sets it.

    Raises:
        ValueError: ``total_steps < 0``.
    """

    def __init__(self, hub: Hub, total_steps: int = 0) -> None:
        self.hub, self.total_steps = hub, check_int("RealTimeHub", "total_steps", total_steps, 0)
        self._changed = threading.Condition()
        self._waiting: set[int] = set()
        self._leaving: set[int] = set()
        self._failure: str | None = None
        self._stepped = 0
        self._open = False
        self._openings = 0
        self._reference: list[Tensor] | None = None
        self.culprit = -1
        """Rank that caused a failure; -1 if there is none or it is unknown."""

    def open(self) -> None:
        """Start with all workers."""
        with self._changed:
            self.hub.alive = set(range(self.hub.n))
            self._waiting.clear()
            self._leaving.clear()
            self._open = True
            self._openings += 1  # ends the clock of an earlier opening
        if self.hub.rule.when.period is not None:
            threading.Thread(target=self._tick, args=(self._openings,), name="hub clock", daemon=True).start()

    def first(self, worker: int) -> Answer:
        """Return the start of a worker's first phase."""
        with self._changed:
            return self._answer(worker)

    def hand_in(self, worker: int, push: Push | None, last: bool = False) -> Answer:
        """Receive a push, if any, and block until the worker can continue.

        Args:
            worker: Rank of the worker.
            push: Its push; ``None`` if it has taken no steps.
            last: Whether the worker leaves. The call then returns when all workers have left and their pushes are applied.
                While its push waits for others, the worker still counts, so the order of arrival makes no difference.

        Raises:
            SyncError: a worker failed.
        """
        waits = self.hub.rule.when.waits
        with self._changed:
            self.check()
            if push is not None:
                if waits:
                    self._waiting.add(worker)
                self._plan(self.hub.receive(push))
            if last:
                self._leaving.add(worker)
                self._remove_leaving()
                self._close_if_all_leave()
                self._changed.wait_for(lambda: not self._open or self._failure is not None)
            elif push is not None and waits:
                self._changed.wait_for(lambda: worker not in self._waiting or self._failure is not None)
            self.check()
            return self._answer(worker)

    def overwrite(self, weights: list[Tensor]) -> None:
        """See :meth:`Hub.overwrite`."""
        with self._changed:
            self.hub.overwrite(weights)
            self._reference = None

    def pushes_of(self, worker: int) -> int:
        """Return the number of pushes received from a worker."""
        with self._changed:
            return self.hub.pushes[worker] + sum(push.worker == worker for push in self.hub.gathered)

    def fail(self, reason: str, culprit: int = -1) -> None:
        """Abort: all workers that wait now, or push later, get a :class:`SyncError`."""
        with self._changed:
            if self._failure is None:
                self._failure, self.culprit = reason, culprit
            self._changed.notify_all()

    def check(self) -> None:
        """Raise an error if the hub has failed.

        Raises:
            SyncError: a worker failed.
        """
        if self._failure is not None:
            raise SyncError(self._failure)

    # ------------------------------------------------------------------ with the lock held

    def _answer(self, worker: int) -> Answer:
        if self._reference is None:  # one copy for all answers before the next step
            self._reference = [t.clone() for t in self.hub.reference]
        done = 0 < self.total_steps <= sum(self.hub.steps)
        return Answer(self._reference, self.hub.version, self.hub.begin(worker, time.monotonic()), done)

    def _plan(self, delay: float | None) -> None:
        if delay == 0.0:
            self._step()
        elif delay is not None:
            timer = threading.Timer(delay, self._step_unless_done, (self._stepped,))
            timer.daemon = True
            timer.start()

    def _step(self) -> None:
        self._stepped += 1
        self._reference = None
        self._waiting.difference_update(self.hub.step())
        self._changed.notify_all()

    def _remove_leaving(self) -> None:
        """Remove workers that leave, once their pushes have been applied."""
        while leaving := self._leaving & self.hub.alive - self._waiting:
            self._plan(self.hub.leave(min(leaving)))

    def _close_if_all_leave(self) -> None:
        if self.hub.alive - self._leaving:
            return
        if self._waiting:  # no more pushes will arrive: apply those that wait
            self._step()
            self._remove_leaving()
        self._open = False
        self._changed.notify_all()

    # ------------------------------------------------------------------ other threads

    def _step_unless_done(self, stepped: int) -> None:
        with self._changed:
            if self._stepped == stepped and self._open:  # timers are not cancelled, and may be out of date
                self._step()

    def _tick(self, opening: int) -> None:
        period = self.hub.rule.when.period
        assert period is not None

        def over() -> bool:
            return not self._open or self._openings != opening or self._failure is not None

        with self._changed:
            while not self._changed.wait_for(over, period):
                self._step()

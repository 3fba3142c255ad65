"""The ranks of a run agree on the call that they are in, and on whether any of them has written its weights or steps others."""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from typing import Any

import torch

from lightning_dopt.loops import calls
from lightning_dopt.loops.state import RunState

UNSTEPPED_EVERY = 16
"""Steps between two agreements while the plan leaves out weights, which may begin to train between long rounds."""


class _News(IntEnum):
    """What a rank has seen. Ranks follow the largest value of any."""

    NONE = 0
    WRITTEN = 1
    OTHERS_STEPPED = 2


class Agreement:
    """Compares the ranks at calls such as ``run.save``, and after each round.

    Args:
        run: The run of this rank.
        monitor: Ends a rank that has missed a call.
        reconnect: Recreates the engine of the run.
    """

    def __init__(self, run: RunState, monitor: calls.CallMonitor, reconnect: Callable[[], None]) -> None:
        self._reconnect = reconnect
        self._run = run
        self._monitor = monitor
        self._pending_flag: Any = None
        """The all-reduce that has the news of all ranks, as of the last round."""

    @property
    def is_due_for_unstepped(self) -> bool:
        """Whether this step needs :meth:`after_round` even without a round. An update by hand shows in the first steps."""
        step = self._run.step
        return bool(self._run.driver.unstepped.left_out) and (step <= 3 or step % UNSTEPPED_EVERY == 0)

    def after_round(self) -> None:
        """Follow what ranks had seen by the previous round, and tell them this one's news."""
        run = self._run
        # The flag is read one round after it was sent, so that no step waits for an extra round trip.
        if self._pending_flag is not None:
            self._follow(int(self._pending_flag.wait()))
        run.driver.unstepped.follow_module()
        run.driver.unstepped.compare()
        flag = torch.tensor([self._news()], dtype=torch.uint8, device=run.device)
        self._pending_flag = run.world.all_reduce_max(flag, "stop")

    def at_call(self, call: str) -> None:
        """Check that all ranks make the same call after the same step, and follow their news. Collective."""
        run = self._run
        # While the mean model is shown, the weights differ from the replica's without any write.
        has_own_weights = not run.consensus.shown
        if has_own_weights:
            run.driver.writes.compare()
        with self._monitor.waiting(call, run.engine.step):
            reports = run.gather((call, run.step, self._news()), f"{call}, which all ranks must reach")
        calls.refuse_unequal({rank: (name, step) for rank, (name, step, _) in reports.items()})
        if not has_own_weights:
            return

        # The reports are newer than the pending flag, so its result is not needed.
        if self._pending_flag is not None:
            self._pending_flag.wait()
        self._pending_flag = None
        self._follow(max(news for _, _, news in reports.values()))

    def _news(self) -> int:
        driver = self._run.driver
        if driver.unstepped.wants_decision():
            return int(_News.OTHERS_STEPPED)
        return int(_News.WRITTEN if driver.writes.was_written() else _News.NONE)

    def _follow(self, news: int) -> None:
        driver = self._run.driver
        if news == _News.OTHERS_STEPPED:
            driver.follow_trained(self._reconnect)
            news = max(self._run.gather(self._news()).values())
        if news == _News.WRITTEN:
            driver.writes.restart()

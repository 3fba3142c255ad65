"""The rounds of a machine in a hosted run or at a bucket, as callbacks, recipes and loops see them."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from torch import Tensor
from typing_extensions import override

from lightning_dopt.plan import Plan
from lightning_dopt.privacy.audit.machine import OtherMachine
from lightning_dopt.strategies.hosted.callback import RoundsCallback
from lightning_dopt.strategies.link import LinkRounds
from lightning_dopt.strategies.machine.features.calendar import RunCalendar
from lightning_dopt.strategies.machine.features.reporter import Reporter, add_validation, reporter_of
from lightning_dopt.strategies.machine.rounds import SiteRounds


class BetweenMachines(LinkRounds):
    """The rounds of a machine in a hosted run or at a bucket.

    Args:
        plan: The plan between the machines.
        url: The address of the store.
        rounds: ``None`` before training.
    """

    has_fixed_ranks = False

    def __init__(self, plan: Plan, url: str, rounds: SiteRounds | None) -> None:
        self.plan = plan
        self.url = url
        self._rounds = rounds

    @property
    def _running(self) -> SiteRounds:
        assert self._rounds is not None
        return self._rounds

    @property
    @override
    def step(self) -> int:
        return self._running.loop.step

    def listener(self) -> OtherMachine:
        """Return an object that follows the outgoing messages as their receivers decode them. Call it on rank 0."""
        return OtherMachine(self._running.site, self._running.loop.module)

    @property
    @override
    def reporter(self) -> Reporter | None:
        return reporter_of(self._running)

    @property
    @override
    def last_step(self) -> int | None:
        calendar = None if self._rounds is None else self._rounds.feature(RunCalendar)
        if calendar is None or math.isinf(calendar.last_step):
            return None
        return int(calendar.last_step)

    @property
    @override
    def names(self) -> tuple[str, str] | None:
        return self._running.loaders.run, self._running.site.options.name

    @override
    def metrics(self) -> dict[str, float]:
        return self._running.numbers

    @override
    def add_loss(self, loss: Tensor, factor: float) -> None:
        self._running.add_loss(loss, factor)

    @override
    def add_validation(self, metrics: Mapping[str, Any]) -> None:
        add_validation(self._running, metrics)


def rounds_of(trainer: Any) -> SiteRounds | None:
    """Return the rounds of a fit in a hosted run or at a bucket; ``None`` with fixed ranks."""
    return next((each.rounds for each in trainer.callbacks if isinstance(each, RoundsCallback)), None)

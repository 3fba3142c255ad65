"""Lengthen the steps of Adam for the machines that take part in the run at present."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from typing_extensions import override

from lightning_dopt.lightning import rank_zero_info
from lightning_dopt.sites.features.base import SiteFeature
from lightning_dopt.sites.own_copy import Saved
from lightning_dopt.sites.start import Start
from lightning_dopt.strategies.machine.features.base import Feature

if TYPE_CHECKING:
    from lightning_dopt.strategies.machine.rounds import SiteRounds


class _WeightSize(SiteFeature):
    """Keeps the size of the run's first weights in its description, so that all machines limit their steps alike."""

    name = "weight_size"

    def __init__(self, size: float) -> None:
        self.size = size

    @override
    def describe(self, hosted: Saved | None) -> dict[str, Any]:
        return {self.name: self.size if hosted is None else hosted.model.get(self.name, self.size)}

    @override
    async def prepare(self, start: Start) -> None:
        self.size = start.model.get(self.name, self.size)


class LongerSteps(Feature):
    """Tells the :class:`~lightning_dopt.engine.inner_steps.InnerSteps` of all ranks the number of replicas and their limit."""

    at_site: _WeightSize
    _has_told = False

    def __init__(self, rounds: SiteRounds, saved: Mapping[str, Any]) -> None:
        super().__init__(rounds, saved)
        self.at_site = _WeightSize(rounds.traits.steps.measure())

    @override
    def for_ranks(self) -> tuple[int, float]:
        return self.rounds.site.mode.replicas, self.at_site.size

    @override
    def follow(self, data: tuple[int, float]) -> None:
        steps = self.rounds.traits.steps
        steps.replicas, steps.weight_size = data
        if steps.notice and not self._has_told:
            self._has_told = True
            rank_zero_info(f"slow_link: {steps.notice}")

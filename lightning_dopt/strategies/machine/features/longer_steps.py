"""Lengthen the steps of Adam for the machines that take part in the run at present."""

from __future__ import annotations

from typing_extensions import override

from lightning_dopt.lightning import rank_zero_info
from lightning_dopt.strategies.machine.features.base import Feature


class LongerSteps(Feature):
    """Tells the :class:`~lightning_dopt.engine.inner_steps.InnerSteps` of all ranks the number of replicas."""

    _has_told = False

    @override
    def for_ranks(self) -> int:
        return self.rounds.site.mode.replicas

    @override
    def follow(self, data: int) -> None:
        steps = self.rounds.traits.steps
        steps.replicas = data
        if steps.notice and not self._has_told:
            self._has_told = True
            rank_zero_info(f"slow_link: {steps.notice}")

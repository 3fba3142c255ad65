"""Give all devices of a machine the control variates that its leader computes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from typing_extensions import override

from lightning_dopt.sites.features.variates import SiteVariates
from lightning_dopt.strategies.machine.features.base import Feature
from lightning_dopt.strategies.machine.tensors import is_sharded

if TYPE_CHECKING:
    from lightning_dopt.strategies.machine.rounds import SiteRounds


class Variates(Feature):
    """The control variates of a rank. It does nothing if the plan or the model rules them out."""

    at_site: SiteVariates | None

    def __init__(self, rounds: SiteRounds, saved: Mapping[str, Any]) -> None:
        super().__init__(rounds, saved)
        has_shards = any(map(is_sharded, rounds.traits.inner.parameters.values()))
        variates = rounds.traits.control_variates("sharded weights" if has_shards else "")
        self.at_site = None if variates is None else SiteVariates(variates)

    @override
    def follow_optimizers(self) -> None:
        if self.at_site is not None:
            self.at_site.variates.follow(self.rounds.loop.optimizers)

    @override
    def for_ranks(self) -> dict[str, bool]:
        """Return the variates that have changed since the last call, each with whether it has values now."""
        if self.at_site is None:
            return {}
        changed = {name: name in self.at_site.variates.values for name in sorted(self.at_site.changed)}
        self.at_site.changed.clear()
        return changed

    @override
    def follow(self, data: Mapping[str, bool]) -> None:
        if self.at_site is None:
            return
        variates = self.at_site.variates
        for name, has_values in data.items():
            if has_values:
                variates.switch_on()
                self.rounds.leader.share(variates.variate(name))
            else:
                variates.clear([name])

    @override
    def close(self, was_interrupted: bool) -> None:
        if self.at_site is not None:
            self.at_site.variates.close()

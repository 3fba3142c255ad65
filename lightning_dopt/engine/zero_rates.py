"""Keeps parameters with a learning rate of zero where they are, under syncs of weights that would move them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from torch import Tensor
from typing_extensions import override

from lightning_dopt.engine.carried import Carried
from lightning_dopt.engine.sync_runner import SyncRunner, lanes_of, of_parameters
from lightning_dopt.engine.traits import ReplicaTraits
from lightning_dopt.sync.apply import Blocking


class ZeroRates(Carried):
    """Undoes what a lossy codec or an outer optimizer does to parameters that no rank's optimizer has moved.

    A parameter is held if its learning rate has been zero in every step since its replicas were last known to be equal: since
    the start, or since the last round of a plan that leaves them equal. All ranks have the same rates, so they hold the same
    parameters without a message. If no parameter is trained none is held: ranks that only average are to agree.

    Args:
        parameters: Trainable parameters by name.
        traits: Follows their learning rates.
        runners: The syncs before and after the optimizer's update.
    """

    key = "zero_rates"

    def __init__(self, parameters: Mapping[str, Tensor], traits: ReplicaTraits, runners: Sequence[SyncRunner]) -> None:
        self.parameters = parameters
        self.traits = traits
        self._runners = of_parameters(runners)
        self.names = traits.without_rate
        """The parameters with a learning rate of zero in all steps since their replicas were equal."""
        self._equalizer: SyncRunner | None = None
        """The sync that leaves all replicas equal, if there is one."""
        self._rounds = 0
        if traits.plan_may_move and self._runners and _leaves_equal(self._runners):
            self._equalizer = self._runners[0]

    def hold(self, names: Iterable[str]) -> None:
        """Replace :attr:`names` in place, since the traits remove those that get a learning rate."""
        self.names.clear()
        self.names.update(names)

    @override
    def state_dict(self) -> list[str] | None:
        return sorted(self.names) or None

    @override
    def load(self, engine_state: dict[str, Any]) -> None:
        self.hold(engine_state.get(self.key, ()))

    def keep(self) -> dict[str, Tensor]:
        """Before syncs run: return copies of the parameters to hold."""
        if self._equalizer is not None:
            self._rounds = self._equalizer.rounds
        if not self.names or len(self.names) == len(self.parameters):
            return {}
        return {name: self.parameters[name].detach().clone() for name in self.names}

    def restore(self, kept: Mapping[str, Tensor]) -> None:
        """After they have run: put the copies back, into the anchors as well."""
        for name, value in kept.items():
            self.parameters[name].detach().copy_(value)
        if kept:
            self._reset_anchors(kept)
        if self._equalizer is not None and self._equalizer.rounds != self._rounds:
            self.hold(self.traits.inner.without_rate())

    def _reset_anchors(self, names: Iterable[str]) -> None:
        for lane in lanes_of(runner for runner in self._runners if not runner.packed):
            if lane.anchor is None:
                continue
            views = zip(lane.lane.fields, lane.lane.views(lane.anchor), lane.lane.views(lane.lane.live), strict=True)
            for field, anchor, live in views:
                if field.name in names:
                    # Otherwise the next round would send the difference as a change.
                    anchor.copy_(live)


def _leaves_equal(runners: Sequence[SyncRunner]) -> bool:
    """Whether the parameters have one sync, after which all replicas are equal and nothing is in flight."""
    sync = runners[0].sync
    return len(runners) == 1 and sync.signal == "delta" and sync.topology.complete and sync.apply == Blocking()

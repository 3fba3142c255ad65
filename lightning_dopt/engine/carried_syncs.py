"""The state of a plan's syncs and of its corrections, each as one entry of an engine's list."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor
from typing_extensions import override

from lightning_dopt.comm.world import Comm
from lightning_dopt.corrections.base import BoundCorrection
from lightning_dopt.engine import resolved
from lightning_dopt.engine.carried import Carried
from lightning_dopt.engine.gradient_runner import GradientRunner
from lightning_dopt.engine.lane_runner import LaneRunner
from lightning_dopt.engine.storage import Storage
from lightning_dopt.engine.sync_runner import SyncRunner, lanes_of, of_parameters
from lightning_dopt.plan import Plan


@dataclass(eq=False, repr=False)
class CarriedSyncs(Carried):
    """All that lanes keep: anchors, outer optimizers, memories, warm factors, peaks, variates, and messages in flight.

    Args:
        plan: The syncs.
        every: All their runners, in the order of a checkpoint.
        gradients: Those of gradients.
        runners: Those before and after the optimizer's update.
        says: Whether this rank tells the user of a transport that a resumed run keeps.
    """

    plan: Plan
    every: Sequence[SyncRunner]
    gradients: Sequence[GradientRunner]
    runners: Sequence[SyncRunner]
    says: bool

    @override
    def wait_pending(self) -> Comm[None]:
        for runner in self.runners:
            yield from runner.wait_pending()

    @override
    def save(self, engine_state: dict[str, Any]) -> None:
        engine_state["resolved"] = resolved.resolved(self.every)
        engine_state["runners"] = [runner.state_dict() for runner in self.every]

    @override
    def load(self, engine_state: dict[str, Any]) -> None:
        resolved.restore(self.plan, self.every, engine_state, self.says)
        for runner, saved in zip(self.every, engine_state["runners"], strict=True):
            runner.load_state_dict(saved)

    @property
    def _movable(self) -> list[LaneRunner]:
        # Gossip that overlaps has a message in flight after each update, which needs no state that could move.
        lanes = lanes_of(of_parameters(self.runners))
        return [lane for lane in lanes if not self.plan.outer_step or lane.channel.state.memory]

    @property
    def can_move(self) -> bool:
        """Whether no message is travelling that uses state which :meth:`move` would move."""
        return all(flight.is_complete for lane in self._movable for flight in lane.flights)

    @override
    def move(self, storage: Storage) -> None:
        for lane in self._movable:
            lane.move(storage)

    @override
    def forget_weights(self, names: Collection[str]) -> None:
        for gradient in self.gradients:
            gradient.forget(names)

    @override
    def forget_together(self) -> Comm[None]:
        for runner in self.runners:
            yield from runner.restart()


class CarriedCorrections(Carried):
    """The tensors of a plan's corrections."""

    key = "corrections"

    def __init__(self, corrections: Sequence[BoundCorrection]) -> None:
        self._corrections = corrections

    @override
    def state_dict(self) -> list[dict[str, Tensor]]:
        return [correction.state() for correction in self._corrections]

    @override
    def load_state_dict(self, state: list[dict[str, Tensor]]) -> None:
        for correction, saved in zip(self._corrections, state, strict=True):
            for name, tensor in correction.state().items():
                tensor.copy_(saved[name])

    @override
    def forget_together(self) -> Comm[None]:
        restart_each(self._corrections)
        yield from ()


def restart_each(corrections: Sequence[BoundCorrection]) -> None:
    """Let those corrections that can begin again from the present weights."""
    for correction in corrections:
        if correction.restarts:
            correction.restart()

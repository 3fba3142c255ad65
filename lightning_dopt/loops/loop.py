"""A loop of the user's, of Fabric or of transformers, as plans and sites see it."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Protocol

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import ReduceLROnPlateau

from lightning_dopt.errors import RefusalError
from lightning_dopt.loops.updates import Updates
from lightning_dopt.strategies.base.facts import facts_of
from lightning_dopt.strategies.base.places import Place
from lightning_dopt.strategies.base.schedules import out_of_order
from lightning_dopt.strategies.machine.constants import EXPORT
from lightning_dopt_command.store.calendar import AT_LIMIT, ON_REQUEST, Calendar, LoopReport

_CALLS = {
    Place.VALIDATION: "run.mean_model()",
    Place.SAVE: "run.save()",
    Place.RESUME: "run.resume()",
    Place.END: "run.finish()",
}


class Epochs(Protocol):
    """The epochs of a loop in a hosted run; see :class:`~.trainer_epochs.TrainerEpochs`."""

    calendar: Calendar

    def progress(self) -> LoopReport:
        """Return the machine's report."""

    def next_stop(self) -> float:
        """Return the last step of the present epoch."""

    def count_step(self) -> bool:
        """Count an optimizer step, and return whether it is the run's last."""


@dataclass
class UserLoop:
    """Implements :class:`~lightning_dopt.strategies.base.loop.Loop` for a loop that the package does not control.

    It only records skips and stops. The loop reads them between two steps.
    """

    module: nn.Module
    optimizers: list[Optimizer]
    scaler: Any
    step: int = 0
    total: float = math.inf
    """The step at which the loop ends. It is known for the loops that follow :attr:`step`."""
    periods: list[int] = field(default_factory=list)
    """Multiples of these steps are not skipped."""
    stopped: bool = False
    epochs: Epochs | None = None
    describe: Callable[[], dict[str, Any] | None] = lambda: None
    """Returns the description of the model for ``dopt export``."""
    _calls: dict[Place, str] = field(default_factory=_CALLS.copy)
    updates: Updates = field(default_factory=Updates)
    shows_frozen: bool = False
    """Whether a step has begun since the start or the resume."""
    _is_beginning_step: bool = False

    @property
    def is_last_step(self) -> bool:
        """Whether a loop that follows :attr:`step` has nothing left to train."""
        return self.stopped or self.step >= self.total

    @contextmanager
    def beginning_step(self) -> Iterator[bool]:
        """Within the block, a step begins. Yield whether it is the first since the start or the resume."""
        is_first = not self.shows_frozen
        self.shows_frozen = self._is_beginning_step = True
        try:
            yield is_first
        finally:
            self._is_beginning_step = False

    def weights_in_use(self) -> set[Tensor]:
        """Return the weights of the latest updates."""
        return self.updates.weights(self.step, self._is_beginning_step)

    def loadable_tensors(self) -> list[Tensor]:
        """Return the parameters. Buffers may have seen a batch by the time that the first step is noticed."""
        return list(self.module.parameters())

    def name_call(self, place: Place, call: str) -> None:
        """Note the call with which the user's code reaches a place from now on."""
        self._calls[place] = call

    def call_at(self, place: Place) -> str:
        """Return the user's call at a place."""
        return self._calls.get(place, "")

    def ends(self) -> tuple[float, float]:
        """Return the last step, as the limit and as the estimate."""
        return self.total, self.total

    def progress(self) -> LoopReport | None:
        """Return the loop's end for the calendar of a hosted run, if it follows :attr:`step`."""
        if self.epochs is not None:
            return self.epochs.progress()
        if math.isinf(self.total):
            return None
        reason = AT_LIMIT if self.step >= self.total else ON_REQUEST
        return LoopReport(limits=f"max_steps={self.total}", max_steps=int(self.total), step=self.step, ends=reason)

    def follow(self, calendar: Calendar) -> None:
        """Hand the run's calendar to the epochs, if the loop has any."""
        if self.epochs is not None:
            self.epochs.calendar = calendar

    def state_dict(self) -> dict[str, Any]:
        """Return no state."""
        return {}

    def next_save(self) -> float:
        """Return the next multiple of a period, or the end of the epoch."""
        multiples = [(self.step // period + 1) * period for period in self.periods]
        end_of_epoch = math.inf if self.epochs is None else self.epochs.next_stop()
        return min([*multiples, end_of_epoch])

    def skip(self, steps: int) -> None:
        """Move the step forward."""
        self.step += steps

    def stop(self) -> None:
        """End after the present step."""
        self.stopped = True

    def shared_facts(self) -> dict[str, Any]:
        """Return the result of the module's ``shared_facts()``, if it has that method."""
        return facts_of(self.module)

    def checkpoint_of(self, state_dict: dict[str, Any]) -> dict[str, Any]:
        """Return the weights with their description."""
        return {"state_dict": state_dict, EXPORT: self.describe()}


def counting_schedulers(given: Any) -> list[Any]:
    """Return one scheduler or several as a list, without the wrappers of accelerate.

    Raises:
        ValueError: one of them does not count steps.
    """
    if not isinstance(given, Sequence):
        given = [given]
    schedulers = []
    for scheduler in given:
        if type(scheduler).__name__ == "AcceleratedScheduler":
            scheduler = scheduler.scheduler
        if not counts_steps(scheduler):
            raise RefusalError(
                f"run.steps(schedulers={type(scheduler).__name__}): accepts only torch schedulers that count steps; call this "
                "one yourself"
            )
        schedulers.append(scheduler)
    return schedulers


def counts_steps(scheduler: Any) -> bool:
    """Return whether :func:`advance` can move a scheduler."""
    return _position(scheduler) is not None and not isinstance(scheduler, ReduceLROnPlateau)


def advance(scheduler: Any, step: int) -> None:
    """Move a scheduler to a step. The loop may have moved it already."""
    missing = step - _position(scheduler)
    if missing <= 0:
        return
    with out_of_order([scheduler]):
        for _ in range(missing):
            scheduler.step()


def _position(scheduler: Any) -> Any:
    """Return the steps that a scheduler has taken. A ``ChainedScheduler`` does not count them itself."""
    if hasattr(scheduler, "last_epoch"):
        return scheduler.last_epoch
    if hasattr(scheduler, "state_dict"):
        chained = scheduler.state_dict().get("_schedulers")
        if chained:
            return chained[0].get("last_epoch")
    return None

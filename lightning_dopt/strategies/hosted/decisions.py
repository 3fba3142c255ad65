"""Keep the state that follows a metric equal on all machines: that of ``ReduceLROnPlateau`` and ``EarlyStopping``.

Machines that see the same figures decide alike. This is for those that do not: one that joins late, one that has missed a
validation, and a scheduler that monitors the training loss. The first state that reaches a record counts.
"""

from __future__ import annotations

import json
from typing import Any

import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau

from lightning_dopt.lightning import EarlyStopping
from lightning_dopt.strategies.base.schedules import is_counting, move_to
from lightning_dopt.strategies.base.step_schedulers import schedulers_of
from lightning_dopt_command.store.calendar import Calendar

_OF_PLATEAU = ("best", "num_bad_epochs", "cooldown_counter")


class Decisions:
    """Reads this state from a Trainer, and replaces it by the run's."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self.text = ""
        """The state as JSON; empty if the Trainer has none."""
        self.step = 0
        """The step of the validation or the end of an epoch that it follows."""

    def note(self, step: int, datasets: int) -> None:
        """Read the state after a validation or the end of an epoch. Its scores cover so many datasets."""
        state = {
            "plateaus": [_state_of(scheduler) for scheduler in self._plateaus()],
            "stoppers": [[stopper.wait_count, float(stopper.best_score)] for stopper in self._stoppers()],
            "positions": [scheduler.last_epoch for scheduler in self._manual()],
        }
        self.text = json.dumps(state | {"datasets": datasets}) if any(state.values()) else ""
        self.step = step

    def adopt(self, calendar: Calendar, step: int, has_same_schedule: bool, datasets: int) -> None:
        """Take the run's state, unless it is older than this machine's, or of a step that this machine has yet to reach.

        Scores on other ``datasets`` than those of this machine are not taken either.
        """
        if not self.step <= calendar.decided_at <= step or calendar.decisions in ("", self.text):
            return
        state = json.loads(calendar.decisions)
        if datasets and state.get("datasets", 0) not in (0, datasets):
            return
        self.text = calendar.decisions
        self.step = calendar.decided_at
        for scheduler, saved in zip(self._plateaus(), state["plateaus"], strict=False):
            for group, lr in zip(scheduler.optimizer.param_groups, saved.pop("lrs"), strict=False):
                group["lr"] = lr
            vars(scheduler).update(saved)
        for stopper, (waited, best) in zip(self._stoppers(), state["stoppers"], strict=False):
            stopper.wait_count = waited
            stopper.best_score = torch.tensor(best, device="cpu")
        if has_same_schedule:
            for scheduler, position in zip(self._manual(), state["positions"], strict=False):
                move_to(scheduler, position)

    def sets_learning_rates(self) -> bool:
        """Return whether :meth:`adopt` gives this machine the run's learning rates, whatever it has missed."""
        return bool(self._plateaus() or self._manual())

    def _plateaus(self) -> list[ReduceLROnPlateau]:
        return [scheduler for scheduler in schedulers_of(self._trainer) if isinstance(scheduler, ReduceLROnPlateau)]

    def _stoppers(self) -> list[EarlyStopping]:
        return [callback for callback in self._trainer.callbacks if isinstance(callback, EarlyStopping)]

    def _manual(self) -> list[Any]:
        """Return the schedulers of manual optimization, where only the user's code knows when they step."""
        if self._trainer.lightning_module.automatic_optimization:
            return []
        return list(filter(is_counting, schedulers_of(self._trainer)))


def _state_of(scheduler: ReduceLROnPlateau) -> dict[str, Any]:
    lrs = [float(group["lr"]) for group in scheduler.optimizer.param_groups]
    return {name: getattr(scheduler, name) for name in _OF_PLATEAU} | {"lrs": lrs}

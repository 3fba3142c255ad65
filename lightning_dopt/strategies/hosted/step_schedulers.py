"""The learning-rate schedulers of a Trainer that move with its steps, in a hosted run; see :mod:`..machine.schedules`."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import Any

from lightning_dopt.lightning import rank_zero_info
from lightning_dopt.sites.features.outcome.verdict import LOCKSTEP
from lightning_dopt.strategies.base.step_schedulers import StepSchedulers, schedulers_of
from lightning_dopt.strategies.hosted.reading import PassCounter
from lightning_dopt.strategies.machine import schedules

NEAR = 0.1
"""Two lengths that differ by less than this share count as one."""


class HostedSchedulers(StepSchedulers):
    """Keeps the schedulers at the run's position, and reports a schedule that does not fit the run.

    Args:
        trainer: The Trainer.
        find: Called with the kind and the text of a warning.
    """

    def __init__(self, trainer: Any, find: Callable[[str, str], None]) -> None:
        super().__init__(trainer)
        self._find = find
        self.hash = ""
        """See :func:`..machine.schedules.hash_of`."""
        self.epoch_factor: float | None = None
        """The epoch that the schedules were built for, in epochs of this machine alone; ``None`` if they know only that one."""
        self.told_length: float | None = None
        """The length of the run that the script has read before training, unless it reads it again."""
        self._last_rate: tuple[int, Any] = (-1, None)
        self._decays = False

    # ------------------------------------------------------------------ start

    def note(self) -> None:
        """Look at the schedulers as the script has built them, before a checkpoint changes them."""
        self.hash = schedules.hash_of(schedulers_of(self._trainer))

    def start(self, patches: ExitStack, saved: Mapping[str, Any], reading: PassCounter, own_epochs: float) -> None:
        """Begin at the position of a checkpoint, or else at Lightning's."""
        self.position = saved.get("position", self._first_position(reading, own_epochs))
        self.take_over(patches)

    def _first_position(self, reading: PassCounter, own_epochs: float) -> int:
        """Return the position with which a fit begins. An earlier fit may have had another number of machines."""
        trainer = self._trainer
        if counted := self._counted_position():
            return counted
        if trainer.max_steps > 0 or trainer.max_epochs < 0 or not reading.is_sized:
            return int(trainer.global_step)
        return round(own_epochs * reading.epoch_steps * (self.epoch_factor or 1.0))

    def choose_length(self, factor: float | None, own_length: float) -> None:
        """Take the schedules for those of the run that starts together, unless one ends with this machine's ``own_length``."""
        self.epoch_factor = factor
        if factor is None or math.isclose(factor, 1.0, rel_tol=NEAR) or math.isinf(own_length):
            return
        counted = [(config.scheduler, config.frequency) for config in self._configs]
        counted += [(schedule.scheduler, 1) for schedule in self._manual]
        for scheduler, frequency in counted:
            # The length of the run itself weighs more than a product or a constant that happens to equal this machine's.
            has_shared_length = any(
                math.isclose(number, factor * own_length / frequency, rel_tol=NEAR / 10)
                for number in schedules.numbers_in_functions(scheduler)
            )
            if not has_shared_length and schedules.ends_at(scheduler, own_length / frequency, NEAR):
                self.epoch_factor = None
                rank_zero_info(
                    f"{type(scheduler).__name__} was built for the {own_length:,.0f} steps that this machine would take alone, "
                    "so the schedulers follow the share of the run that is done"
                )
                return

    # ------------------------------------------------------------------ steps

    def check_own_rate(self, so_far: float, find_last_step: Callable[[], float]) -> None:
        """Find a decay that the script computes itself from a length that is not the run's. A warm-up needs no length.

        Args:
            so_far: The run's last step by its calendar.
            find_last_step: Returns the same with this machine, if that is new.
        """
        trainer = self._trainer
        told = self.told_length
        if told is None or told <= 0 or self._configs or self._manual or not trainer.optimizers:
            return
        epoch, before = self._last_rate
        rate = trainer.optimizers[0].param_groups[0].get("lr")
        self._last_rate = trainer.current_epoch, rate
        self._decays |= epoch == trainer.current_epoch and isinstance(rate, float) and rate < before
        last_step = find_last_step()
        # A run also seems longer while a machine restarts, so only the steps or a newcomer's own data can show that it is.
        is_wrong = last_step < (1 - 2 * NEAR) * told < math.inf or trainer.global_step > (1 + 2 * NEAR) * told
        if self._decays and (is_wrong or last_step > (1 + 2 * NEAR) * so_far):
            self.told_length = None
            self._find(
                "schedule",
                "the script sets its learning rate itself, and has read estimated_stepping_batches before training, but other "
                f"machines change the run's length, to {last_step:,.0f} steps, so that schedule will not end with the run; "
                f"read the value in each step; or {LOCKSTEP}",
            )

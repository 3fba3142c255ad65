"""The learning-rate schedulers of a Trainer that move with its steps, in a hosted run; see :mod:`..machine.schedules`."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import Any

from lightning_dopt._utils.patch import patch, patched
from lightning_dopt.lightning import rank_zero_info
from lightning_dopt.sites.features.outcome.verdict import LOCKSTEP
from lightning_dopt.strategies.machine import schedules
from lightning_dopt.strategies.sites.decisions import schedulers_of
from lightning_dopt.strategies.sites.reading import PassCounter

NEAR = 0.1
"""Two lengths that differ by less than this share count as one."""


class StepSchedulers:
    """Keeps the schedulers at the run's position, and reports a schedule that does not fit the run.

    Args:
        trainer: The Trainer.
        find: Called with the kind and the text of a warning.
    """

    def __init__(self, trainer: Any, find: Callable[[str, str], None]) -> None:
        self._trainer = trainer
        self._find = find
        self.hash = ""
        """See :func:`..machine.schedules.hash_of`."""
        self.position = 0
        """The position of the schedulers with ``interval="step"``."""
        self.epoch_factor: float | None = None
        """The epoch that the schedules were built for, in epochs of this machine alone; ``None`` if they know only that one."""
        self.is_moving = False
        self.told_length: float | None = None
        """The length of the run that the script has read before training, unless it reads it again."""
        self._manual: list[schedules.ManualSchedule] = []
        self._last_rate: tuple[int, Any] = (-1, None)

    @property
    def _configs(self) -> list[Any]:
        """The configurations of the schedulers that Lightning moves in each step."""
        if not self._trainer.lightning_module.automatic_optimization:
            return []
        configs = self._trainer.lr_scheduler_configs
        return [config for config in configs if config.interval == "step" and not config.reduce_on_plateau]

    # ------------------------------------------------------------------ start

    def note(self) -> None:
        """Look at the schedulers as the script has built them, before a checkpoint changes them."""
        self.hash = schedules.hash_of(schedulers_of(self._trainer))

    def start(self, patches: ExitStack, saved: Mapping[str, Any], reading: PassCounter, own_epochs: float) -> None:
        """Begin at the position of a checkpoint, or else at Lightning's."""
        trainer = self._trainer
        self.position = saved.get("position", self._first_position(reading, own_epochs))
        if not trainer.lightning_module.automatic_optimization:
            counting = filter(schedules.is_counting, schedulers_of(trainer))
            self._manual = list(map(schedules.ManualSchedule, counting))
        kind = type(trainer)
        usual = kind.global_step.fget

        # Schedulers such as timm's are moved by `global_step`.
        def global_step(asked: Any) -> Any:
            return self.position if self.is_moving and asked is trainer else usual(asked)

        patches.callback(patch(kind, global_step=property(global_step)))

    def _first_position(self, reading: PassCounter, own_epochs: float) -> int:
        """Return the position with which a fit begins. An earlier fit may have had another number of machines."""
        trainer = self._trainer
        for config in self._configs:
            if getattr(config.scheduler, "last_epoch", 0) > 0 and config.frequency == 1:
                return int(config.scheduler.last_epoch)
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
            if schedules.ends_at(scheduler, own_length / frequency, NEAR):
                self.epoch_factor = None
                rank_zero_info(
                    f"{type(scheduler).__name__} was built for the {own_length:,.0f} steps that this machine would take alone, "
                    "so the schedulers follow the share of the run that is done"
                )
                return

    # ------------------------------------------------------------------ steps

    def move_to(self, position: float) -> None:
        """Move the schedulers with ``interval="step"`` to a position."""
        module = self._trainer.lightning_module
        configs = self._configs
        if not configs:
            return
        with schedules.out_of_order(config.scheduler for config in configs), patched(self, is_moving=True):
            for reached in range(self.position + 1, math.floor(position) + 1):
                self.position = reached
                for config in configs:
                    if reached % config.frequency == 0:
                        module.lr_scheduler_step(config.scheduler, None)
        for config in configs:
            self._check_end(config.scheduler, self.position // config.frequency)

    def _check_end(self, scheduler: Any, position: int) -> None:
        """A cosine rises again after its end."""
        length = getattr(scheduler, "T_max", math.inf)
        if position > (1 + NEAR) * length + 1:
            self._find(
                "schedule",
                f"{type(scheduler).__name__} is past its end of {length} steps at step {self._trainer.global_step} of the run, "
                "so the learning rate rises again; build it for trainer.estimated_stepping_batches",
            )

    def before_batch(self, last_step: float) -> None:
        """Prepare for the user's own steps of schedulers, and look at a rate that no scheduler sets."""
        for schedule in self._manual:
            schedule.before_batch()
        told = self.told_length
        if told is None or self._configs or self._manual or not self._trainer.optimizers:
            return
        epoch, before = self._last_rate
        rate = self._trainer.optimizers[0].param_groups[0].get("lr")
        self._last_rate = self._trainer.current_epoch, rate
        follows_steps = epoch == self._trainer.current_epoch and isinstance(rate, float) and rate != before
        if follows_steps and math.isfinite(last_step) and not math.isclose(last_step, told, rel_tol=2 * NEAR):
            self.told_length = None
            self._find(
                "schedule",
                f"the script sets its learning rate itself, and has read estimated_stepping_batches={told:,.0f} before "
                f"training, but the run has {last_step:,.0f} steps now, so that schedule will not reach its end with the run; "
                f"read the value in each step; or {LOCKSTEP}",
            )

    def after_manual_batch(self, batches: Callable[[], float | None], is_at_edge: bool) -> None:
        """Move the schedulers that the user's code steps; see :meth:`..machine.schedules.ManualSchedule.after_batch`."""
        for schedule in self._manual:
            schedule.after_batch(batches(), is_at_edge)

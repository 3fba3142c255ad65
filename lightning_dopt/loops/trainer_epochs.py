"""Let the epochs and the schedule of the Trainer of transformers follow the calendar of a hosted run."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from lightning_dopt._utils.patch import patched
from lightning_dopt.loops.loop import UserLoop
from lightning_dopt.strategies.base import schedules
from lightning_dopt.strategies.machine.features.self_check import SelfCheck
from lightning_dopt.strategies.machine.rounds import SiteRounds
from lightning_dopt.strategies.machine.schedules import position_at
from lightning_dopt_command.store.calendar import AT_LIMIT, ON_REQUEST, Calendar, LoopReport


class TrainerEpochs:
    """Ends each epoch at the run's step, before the end of the loader or after several passes over it.

    Args:
        trainer: A Trainer with a loader that has a length, at the start of training.
        loop: Its loop.
        rounds: The rounds of this machine.
    """

    calendar: Calendar

    def __init__(self, trainer: Any, loop: UserLoop, rounds: SiteRounds) -> None:
        self._trainer = trainer
        self._loop = loop
        self._rounds = rounds
        self._loaders = loaders = rounds.loaders
        args = trainer.args
        loader = trainer.callback_handler.train_dataloader
        self._pass_steps = math.ceil(len(loader) / args.gradient_accumulation_steps)
        limits = LoopReport(f"num_train_epochs={args.num_train_epochs:g}", max_epochs=args.num_train_epochs)
        if args.max_steps > 0:
            limits = LoopReport(f"max_steps={args.max_steps}", max_steps=args.max_steps)
        self._script = replace(
            limits,
            data=loaders.name_in_epochs,
            rate=1 / self._pass_steps,
            least_epochs=trainer.state.epoch or 0.0,
            schedule=str(trainer.state.max_steps),  # the Trainer builds its schedule for that length
            epoch_steps=self._pass_steps,
        )
        self._steps = 0
        self._epoch = 0
        self._steps_before_epoch = 0
        self._readers: set[int] | None = None
        """The machines that divide the present epoch; ``None`` if this start has missed its beginning."""
        loaders.epoch = lambda: self._epoch
        self._is_last_step = False
        self._scheduler_state: schedules.SchedulerState | None = None

    def progress(self) -> LoopReport:
        """Return this machine's report."""
        report = replace(self._script, step=self._loop.step, passes=self._steps / self._pass_steps, ends=ON_REQUEST)
        if self._is_last_step:
            return replace(report, least_epochs=report.max_epochs, ends=AT_LIMIT)
        if any(map(_has_lost_patience, self._trainer.callback_handler.callbacks)):
            return replace(report, ends=AT_LIMIT)
        return report

    def next_stop(self) -> float:
        """Return the last step of the present epoch, which must not be skipped."""
        return max(self.calendar.forecast.step_at(self._epoch + 1), self._loop.step + 1)

    def count_step(self) -> bool:
        """Count an optimizer step, and return whether it is the run's last."""
        self._steps += 1
        self._is_last_step = self._loop.step >= self.calendar.last_step(self._script)
        return self._is_last_step

    @property
    def is_over(self) -> bool:
        """Whether the present epoch has had its last step."""
        return self.calendar.forecast.whole_epochs_at(self._loop.step) > self._epoch

    def follow_step(self) -> None:
        """Set the Trainer's epoch, its last step and its scheduler for the present step of the run."""
        state = self._trainer.state
        step = self._loop.step
        state.epoch = round(self.calendar.forecast.epochs_at(step), 9)
        last_step = step if self._loop.stopped else max(self.calendar.last_step(self._script), step + 1)
        if math.isfinite(last_step):
            state.max_steps = int(last_step)
            state.compute_steps(self._trainer.args, state.max_steps)  # intervals may be given as shares of the run

        scheduler = self._trainer.lr_scheduler
        if not schedules.is_counting(scheduler):
            return
        position = math.floor(position_at(step, self.calendar, self._script, self._is_last_step))
        # The Trainer steps it in each step, which is too often for a machine that repeats its data.
        if self._scheduler_state is not None and position < scheduler.last_epoch:
            self._scheduler_state.restore()
        schedules.move_to(scheduler, position)
        self._scheduler_state = schedules.SchedulerState(scheduler)

    def run(self, run_pass: Callable[..., None], **arguments: Any) -> None:
        """Run all epochs, given the Trainer's ``_run_epoch`` and the arguments of its first call."""
        trainer = self._trainer
        handler = trainer.callback_handler
        end_epoch = handler.on_epoch_end

        def end_pass(args: Any, state: Any, control: Any, **options: Any) -> Any:
            if control.should_epoch_stop or control.should_training_stop:
                return end_epoch(args, state, control, **options)
            return control

        self._begin_epoch(0)
        # After a checkpoint, the Trainer skips the batches that this pass has had.
        steps = int(self._loop.step - self.calendar.forecast.step_at(self._epoch)) % self._pass_steps
        batches = steps * trainer.args.gradient_accumulation_steps
        arguments |= {"epochs_trained": self._epoch, "steps_trained_in_current_epoch": batches}
        with patched(handler, on_epoch_end=end_pass):
            while True:
                run_pass(**arguments | {"epoch": self._epoch})
                arguments["resume_from_checkpoint"] = None
                self._check_epoch()
                if trainer.control.should_training_stop:
                    return
                if trainer.control.should_epoch_stop:
                    self._begin_epoch(self._epoch + 1)
                    trainer.control = handler.on_epoch_begin(trainer.args, trainer.state, trainer.control)
                else:
                    self._loaders.repeat()

    def _begin_epoch(self, least: int) -> None:
        self._epoch = self.calendar.forecast.whole_epochs_at(self._loop.step)
        # A callback has ended the last one early.
        if self._epoch < least:
            self._epoch = least
            self._script = replace(self._script, least_epochs=least)
        self._loaders.begin_epoch(self.calendar)
        self._steps_before_epoch = self._steps
        self._readers = None
        if self._loop.step == self.calendar.forecast.step_at(self._epoch):
            self._readers = self.calendar.readers_with(self._loaders.number)

    def _check_epoch(self) -> None:
        """Tell the self-check what this machine has read, if the epoch is over."""
        check = self._rounds.feature(SelfCheck)
        if check is None or self._readers is None or not self.is_over:
            return
        args = self._trainer.args
        batches = (self._steps - self._steps_before_epoch) * args.gradient_accumulation_steps * args.world_size
        readers = self._readers | self.calendar.readers_with(self._loaders.number)
        check.after_epoch(self._epoch, self._loaders.data[0], batches, readers)


def _has_lost_patience(callback: Any) -> bool:
    """Return whether this is an ``EarlyStoppingCallback`` that ends training."""
    patience = getattr(callback, "early_stopping_patience", math.inf)
    return bool(getattr(callback, "early_stopping_patience_counter", 0) >= max(patience, 1))

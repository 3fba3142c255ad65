"""A Trainer whose epochs, validations, schedules and end follow the calendar of a hosted run."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any

import torch
from typing_extensions import override

from lightning_dopt._utils.patch import patch, wrap
from lightning_dopt._utils.random import key
from lightning_dopt.checkpoints import _private_loops as loops
from lightning_dopt.lightning import Trainer, _private, rank_zero_info
from lightning_dopt.sites.features.outcome.verdict import LOCKSTEP
from lightning_dopt.strategies.base.loop import TrainerLoop
from lightning_dopt.strategies.base.schedules import whole_steps
from lightning_dopt.strategies.hosted import _private_epochs as private
from lightning_dopt.strategies.hosted import lengths, limits
from lightning_dopt.strategies.hosted.decisions import Decisions
from lightning_dopt.strategies.hosted.missed_epochs import END, START, lacking_batches, pass_epochs
from lightning_dopt.strategies.hosted.reading import PassCounter
from lightning_dopt.strategies.hosted.step_schedulers import HostedSchedulers
from lightning_dopt.strategies.machine import schedules
from lightning_dopt.strategies.machine.features.self_check import SelfCheck, find
from lightning_dopt.strategies.machine.first_pass import shared_seed
from lightning_dopt.strategies.machine.rounds import SiteRounds
from lightning_dopt_command.store.calendar import AT_LIMIT, Calendar, LoopReport


class HostedLoop(TrainerLoop):
    """The loop of ``Trainer.fit`` on one machine. Without :meth:`start` it is a plain :class:`TrainerLoop`.

    Lightning decides by itself for as long as this machine is the run's only one and has skipped nothing. From then on the loop
    is **shared**: an epoch ends at the step that the calendar gives, before the loader's end or after several passes over it.
    """

    trainer: Any
    _rounds: SiteRounds
    _calendar: Calendar
    _reading: PassCounter
    _own_estimate: Callable[[Any], Any]
    """Lightning's ``estimated_stepping_batches``, which knows only this machine."""
    _own_length: float
    _has_chosen_length = _has_skipped = False
    _script: LoopReport | None = None
    """The part of this machine's reports that never changes; ``None`` if the run has no calendar."""

    def __init__(self, trainer: Trainer) -> None:
        super().__init__(trainer)
        self._patches = ExitStack()
        self._decisions = Decisions(trainer)
        self._schedulers = HostedSchedulers(trainer, lambda kind, line: find(self._rounds, kind, line))
        self._is_shared = False
        self._saved: Callable[[], Mapping[str, Any]] = dict
        self._has_epoch_factor = False
        self._agreed_epoch = LoopReport()
        """Has the steps of the present epoch, if the machines have agreed on them."""
        self._readers: set[int] | None = None
        """The machines that divide the present epoch; ``None`` if this start has missed its beginning."""
        self._least_epochs = 0.0
        self._skipped = 0
        self._step_before_batch: int | None = None
        """``None`` between two batches."""
        self._ends_epoch = False
        self._validated_until = 0
        """The step up to which all validations have taken place, or were before this machine's time."""
        self._validation_due = math.inf
        self._decided_at: int | None = None
        """The step of a validation or the end of an epoch, until its decisions have been noted."""
        self._has_validated_last = False

    # ------------------------------------------------------------------ start

    def enter(self, rounds: SiteRounds, saved: Callable[[], Mapping[str, Any]]) -> None:
        """Let ``estimated_stepping_batches`` follow the run. ``saved`` returns what :meth:`state_dict` has, once it is loaded."""
        self._rounds = rounds
        self._saved = saved
        rounds.samples.attach(self.trainer, self._patches)
        kind = type(self.trainer)
        self._own_estimate = kind.estimated_stepping_batches.fget

        def estimate(trainer: Any) -> Any:
            return self._estimate() if trainer is self.trainer else self._own_estimate(trainer)

        self._patches.callback(patch(kind, estimated_stepping_batches=property(estimate)))

    def note_schedulers(self) -> None:
        """Look at the schedulers as the script has built them, before a checkpoint changes them."""
        self._schedulers.note()

    def start(self) -> None:
        """Take over Lightning's loops, before the machine joins."""
        trainer = self.trainer
        saved = self._saved()
        loaders = self._rounds.loaders
        self._own_length = self._own_estimate(trainer)
        self._reading = PassCounter(trainer)
        self._is_shared = saved.get("is_shared", False)
        self._schedulers.start(self._patches, saved, self._reading, self._own_epochs())
        self._validated_until = self.step
        self._least_epochs = saved.get("epochs", self._own_epochs())
        if trainer.reload_dataloaders_every_n_epochs:
            loaders.kept_name = loaders.name
        self._script = LoopReport(
            limits=limits.limits_of(trainer), schedule=self._schedulers.hash, epoch_steps=self._reading.epoch_steps
        )
        fit_loop = trainer.fit_loop
        wrap(self._patches, fit_loop, "on_advance_start", self._begin_epoch)
        wrap(self._patches, fit_loop, "on_advance_end", self._end_epoch)
        wrap(self._patches, fit_loop, "on_run_end", self._end_training)
        wrap(self._patches, fit_loop.epoch_loop, "on_run_start", self._begin_loading)
        wrap(self._patches, fit_loop.epoch_loop, "on_advance_end", self._validate_if_due)
        wrap(self._patches, fit_loop.epoch_loop, "update_lr_schedulers", self._update_schedulers)
        self._patches.callback(setattr, fit_loop, "max_batches", fit_loop.max_batches)

    def start_with_own_epochs(self) -> None:
        """Leave the loops to Lightning, and keep only the schedulers that the script steps at the run's step."""
        self._reading = PassCounter(self.trainer)
        self._schedulers.take_over(self._patches)

    def joined(self) -> None:
        """Decide for which length the schedules were built. The machines that start together have all told theirs by now."""
        factor = self._epoch_factor(waits=False)
        own_length = self._own_length if self._own_length > 0 else math.inf
        self._schedulers.choose_length(factor, own_length)
        self._has_chosen_length = True
        if self._is_shared:
            self._move_schedulers()

    def _epoch_factor(self, waits: bool) -> float | None:
        """Return the epoch of the machines that start together, in epochs of this one alone. Collective at the first call."""
        if not self._has_epoch_factor:
            self._has_epoch_factor = True
            saved = self._saved()
            # The schedulers of a checkpoint keep the length that they were built for.
            self._schedulers.epoch_factor = saved.get("epoch_factor")
            if not saved:
                reading = PassCounter(self.trainer)
                own = LoopReport(
                    data=self._rounds.loaders.name_in_epochs, rate=reading.rate, least_rate=reading.least_rate
                )
                self._schedulers.epoch_factor = lengths.epoch_factor(self._rounds, own, waits)
        return self._schedulers.epoch_factor

    def _estimate(self) -> Any:
        """Return the length that the schedules are built for, or during training the run's present one."""
        trainer = self.trainer
        if self._script is None:
            self._schedulers.told_length = self._planned_length()
            return self._schedulers.told_length
        if not self._is_shared or not self._rounds.active:
            return self._own_estimate(trainer)
        last_step = self._calendar.last_step(self.progress())
        if self._schedulers.is_moving or math.isinf(last_step):
            return self._planned_length()
        if self._step_before_batch is not None:
            self._schedulers.told_length = None
        if trainer.lightning_module.automatic_optimization or last_step == trainer.max_steps:
            return int(last_step)
        return round(last_step * self._reading.step_batches)

    def _planned_length(self) -> Any:
        trainer = self.trainer
        own = self._own_estimate(trainer) if self._script is None else self._own_length
        if trainer.max_epochs <= 0 or not 0 < own < math.inf:
            return own
        factor = self._epoch_factor(waits=True)
        batches = private.batches_of_a_pass(trainer)
        if factor is None or math.isinf(batches):
            return own
        steps = whole_steps(factor * trainer.max_epochs * math.ceil(batches / trainer.accumulate_grad_batches))
        return min(steps, trainer.max_steps) if trainer.max_steps > 0 else steps

    def state_dict(self) -> dict[str, Any]:
        """Return what a resumed loop needs besides Lightning's counters."""
        if self._script is None:
            return {}
        state: dict[str, Any] = {"epoch_factor": self._schedulers.epoch_factor}
        if self._is_shared:
            epochs = self._calendar.forecast.epochs_at(self.step)
            state |= {"is_shared": True, "position": self._schedulers.position, "epochs": epochs}
        return state

    def close(self) -> None:
        """Give Lightning its loops back."""
        self._patches.close()

    # ------------------------------------------------------------------ the rounds' view

    def progress(self) -> LoopReport | None:
        """Return this machine's report."""
        if self._script is None:
            return None
        trainer = self.trainer
        reading = self._reading
        is_cut_short = trainer.should_stop and not self.at_planned_end
        report = replace(
            self._script,
            data=self._rounds.loaders.name_in_epochs,
            epoch=self._agreed_epoch.epoch,
            epoch_start=self._agreed_epoch.epoch_start,
            epoch_end=self._agreed_epoch.epoch_end,
            max_steps=max(trainer.max_steps, 0),
            max_epochs=max(trainer.max_epochs, 0),
            step=self.step,
            passes=reading.passes,
            rate=reading.rate,
            least_rate=reading.least_rate,
            least_epochs=self._least_epochs,
            step_batches=reading.step_batches,
            decisions=self._decisions.text,
            decided_at=self._decisions.step,
            ends=limits.reason_to_stop(trainer) if is_cut_short else AT_LIMIT,
        )
        if trainer.lightning_module.automatic_optimization:
            return report
        return replace(report, epoch_steps=reading.epoch_steps)

    def follow(self, calendar: Calendar) -> None:
        """Take the run's calendar."""
        self._calendar = calendar.with_epoch(self._agreed_epoch)
        if calendar.readers.keys() - {self._rounds.loaders.number}:
            self._is_shared = True

    @override
    def next_save(self) -> float:
        """Return the next step with a checkpoint, a validation or the end of an epoch."""
        if self._script is None:
            return super().next_save()
        return max(min(super().next_save(), self._next_validation(), self._last_step_of_epoch()), self.step + 1)

    @override
    def skip(self, steps: int) -> None:
        if self._script is None:
            self._has_skipped = True
            super().skip(steps)
            return
        self._is_shared = True
        _private.skip_steps(self.trainer, steps)
        if not self._reading.has_begun:
            self._validated_until = self.step
        else:
            self._skipped += steps
        # Equal machines skip a few steps too. The closing line counts these.
        if self._skipped > 8 + self.step / 4 and not (self._has_skipped or self._calendar.ended):
            self._has_skipped = True
            rank_zero_info(
                "This machine skips steps to keep up with the run. Epochs, validations and schedulers follow, but a test such "
                "as `global_step % 10 == 0` can miss its turn; test whether `global_step // 10` has changed instead."
            )
        self._move_schedulers()

    @override
    def stop(self) -> None:
        """Stop the Trainer, whatever its ``min_epochs`` and ``min_steps`` are."""
        super().stop()
        fit_loop = self.trainer.fit_loop
        self._patches.callback(patch(fit_loop, min_epochs=0))
        self._patches.callback(patch(fit_loop.epoch_loop, min_steps=None))

    # ------------------------------------------------------------------ epochs

    def _own_epochs(self) -> float:
        """Return the epochs that Lightning's own counters show."""
        trainer = self.trainer
        if not private.is_within_epoch(trainer):
            return float(trainer.current_epoch)
        if trainer.is_last_batch:
            return float(trainer.current_epoch + 1)
        return float(trainer.current_epoch + self._batches.current.ready / trainer.num_training_batches)

    @property
    def _batches(self) -> Any:
        return self.trainer.fit_loop.epoch_loop.batch_progress

    def _last_step_of_epoch(self) -> float:
        return self._calendar.forecast.step_at(self.trainer.current_epoch + 1)

    def _begin_epoch(self, begin: Callable[[], None]) -> None:
        trainer = self.trainer
        epoch = self._calendar.forecast.whole_epochs_at(self.step)
        if trainer.max_epochs > 0:
            epoch = min(epoch, trainer.max_epochs - 1)
        has_missed = self._is_shared and epoch > trainer.current_epoch
        self._rounds.loaders.begin_epoch(self._calendar)
        if has_missed:
            pass_epochs(trainer, epoch, self._rounds)
            private.begin_pass(trainer, repeats=False)
            self._decided_at = None
        is_at_start = not private.is_within_epoch(trainer) and self.step == self._step_before_epoch()
        self._readers = self._calendar.readers_with(self._rounds.loaders.number) if is_at_start else None
        if self._is_shared and is_at_start and trainer.reload_dataloaders_every_n_epochs and self._reading.has_begun:
            self._agree_on_epoch()
        if self._is_shared and not private.is_within_epoch(trainer):
            self._show_batches(done=0)
        with self._guarding(START, has_missed):
            begin()
        self._ends_epoch = False

    def _guarding(self, hook: str, has_missed: bool = False) -> ExitStack:
        """Return the context for a hook of an epoch. After a join or a restart, it lacks the batches before it."""
        lacks_batches = has_missed or (self.step > 0 and not self._reading.has_begun)
        return lacking_batches(self.trainer, hook, self._rounds) if lacks_batches else ExitStack()

    def _step_before_epoch(self) -> float:
        return self._calendar.forecast.step_at(self.trainer.current_epoch)

    def _agree_on_epoch(self) -> None:
        """Load the data of the epoch that begins, and give it the steps in which the machines read them."""
        rounds = self._rounds
        if rounds.has_last_model:
            return
        with self._drawing_alike(0):
            self.trainer.fit_loop.setup_data()
        self._reading.begin_pass()
        own = self.progress()
        assert own is not None
        epoch = self.trainer.current_epoch
        agreed = lengths.new_epoch(rounds, self._calendar, own, epoch)
        steps = lengths.steps_of(agreed)
        if math.isfinite(steps):
            self._agreed_epoch = LoopReport(epoch=epoch, epoch_start=self.step, epoch_end=self.step + int(steps))
            self.follow(self._calendar)
            rounds.loaders.begin_epoch(agreed)
            self._readers = agreed.readers_with(rounds.loaders.number)

    def _begin_loading(self, begin: Callable[[Any], None], fetcher: Any) -> None:
        """Let a stream continue across the end of an epoch. If it began again, its last samples might never be read."""
        if self._is_shared and not self._reading.is_sized and private.is_within_pass(self.trainer):
            with private.keeping_the_pass(self.trainer):
                begin(fetcher)
            return
        begin(fetcher)
        self._reading.begin_pass()

    def _end_epoch(self, end: Callable[[], None]) -> None:
        trainer = self.trainer
        # A hook may have ended the epoch early, or the loader was shorter than its length.
        if not (self._ends_epoch or self._rounds.has_last_model or trainer.should_stop):
            self._least_epochs = trainer.current_epoch + 1
        self._decided_at = int(min(self._last_step_of_epoch(), self.step))
        self._check_epoch()
        with self._drawing_alike(1), self._guarding(END):
            end()

    @contextmanager
    def _drawing_alike(self, occasion: int) -> Iterator[None]:
        """Let machines with the same data draw the same data for their next epoch, as the ranks of DDP do."""
        has_company = len(self._calendar.readers_with(self._rounds.loaders.number)) > 1
        is_alike = has_company and self.trainer.reload_dataloaders_every_n_epochs > 0
        with torch.random.fork_rng(devices=[], enabled=is_alike):
            if is_alike:
                seed = key(shared_seed(), self._rounds.loaders.seed_of_rank, self.trainer.current_epoch, occasion)
                torch.default_generator.manual_seed(seed)
            yield

    def _check_epoch(self) -> None:
        """Tell the self-check what this machine has read, if the epoch was meant to read all data."""
        trainer = self.trainer
        check = self._rounds.feature(SelfCheck)
        if check is None:
            return
        check.collect_samples()
        is_limited = isinstance(trainer.limit_train_batches, int) or trainer.limit_train_batches < 1.0
        if self._readers is None or not self._is_shared or not self._ends_epoch or is_limited:
            return
        loaders = self._rounds.loaders
        readers = self._readers | self._calendar.readers_with(loaders.number)
        # Of several loaders, the one that decides the length of a pass is read once.
        for data in [data for data in loaders.data if data.batches == private.batches_of_a_pass(trainer)][:1]:
            check.after_epoch(trainer.current_epoch, data, self._reading.batches_of_pass, readers)

    def note_gather(self) -> None:
        """Warn that ``all_gather`` leaves out the other machines, if the run has any."""
        # A single machine is shared too after a restart.
        if self._is_shared and self._rounds.active and self._calendar.readers.keys() - {self._rounds.loaders.number}:
            line = f"self.all_gather returns only this machine's values during training; {LOCKSTEP}"
            find(self._rounds, "gather", line)

    def observe(self, batch: Any) -> None:
        """Show the self-check a batch before it moves to the device."""
        check = self._rounds.feature(SelfCheck) if self._script is not None else None
        if check is not None and self.trainer.training:
            is_divided = self._rounds.loaders.is_divisible
            check.add_training_batch(batch, self._reading.passes, self.trainer.current_epoch * is_divided)

    def _show_batches(self, done: int) -> None:
        """Set ``num_training_batches`` to the batches that are ``done`` and those that this epoch has left."""
        steps = max(self._last_step_of_epoch() - self.step, 1)
        batches = math.inf
        if self._reading.is_sized and math.isfinite(steps):
            batches = done + math.ceil(steps * self._reading.step_batches)
        self.trainer.fit_loop.max_batches = batches

    # ------------------------------------------------------------------ batches

    def before_batch(self) -> None:
        """Decide whether this batch ends the epoch. The machine has skipped to the step that it takes now."""
        self._step_before_batch = self.step
        if self._script is not None:
            self._validation_due = self._next_validation()
            self._agree_on_decisions()
        self._schedulers.before_manual_batch()
        if not self._is_shared:
            return
        batches = self._batches.current.ready
        self._ends_epoch = self._batches.is_last_batch = self._is_last_batch()
        if self._ends_epoch and self._reading.is_sized:
            self.trainer.fit_loop.max_batches = batches
        else:
            self._show_batches(done=batches - 1 - (batches - 1) % self.trainer.accumulate_grad_batches)
            self.trainer.fit_loop.max_batches = max(self.trainer.num_training_batches, batches + 1)

    def _is_last_batch(self) -> bool:
        trainer = self.trainer
        ends_pass = loops.exhausted(trainer)
        steps_left = self._last_step_of_epoch() - self.step
        if not trainer.lightning_module.automatic_optimization:
            # An epoch in which no optimizer steps would never reach its last step.
            return steps_left * self._reading.step_batches <= 1 + 1e-9 or (ends_pass and self._reading.is_idle)
        ends_step = ends_pass or self._batches.current.ready % trainer.accumulate_grad_batches == 0
        return bool(ends_step and (steps_left <= 1 or _private.updates_only_statistics(trainer)))

    def after_batch(self) -> None:
        """Count the batch, and begin a further pass if the loader has ended before the epoch."""
        if self._step_before_batch is None:
            return
        trainer = self.trainer
        if self._script is not None and not self._reading.has_begun:
            self._rounds.loaders.after_first_batch()
        self._reading.count_batch(self.step - self._step_before_batch)
        if self._script is None:
            batches = self.step * self._reading.step_batches if self._has_skipped else None
            is_at_edge = trainer.is_last_batch or self._batches.current.ready == 1
            self._schedulers.after_manual_batch(lambda: batches, is_at_edge)
            return
        if not self._is_shared:
            self._ends_epoch = trainer.is_last_batch
            self._least_epochs = self._own_epochs()
            self._schedulers.position += self.step - self._step_before_batch
            return
        # A decay in the last batch belongs to the epoch, and needs no length.
        if not self._ends_epoch:
            self._schedulers.check_own_rate(self._calendar.last_step(), self._last_step_with_this_machine)
        # With manual optimization the batch may have taken more steps than expected.
        if not trainer.lightning_module.automatic_optimization:
            self._ends_epoch |= self.step >= self._last_step_of_epoch()
        self._batches.is_last_batch = self._ends_epoch
        if self.in_last_batch:
            self._least_epochs = trainer.max_epochs
        elif loops.exhausted(trainer) and not self._ends_epoch:
            self._rounds.loaders.repeat()
            private.begin_pass(trainer, repeats=True)
            self._reading.begin_pass()

    # ------------------------------------------------------------------ schedulers

    def _last_step_with_this_machine(self) -> float:
        """Return the run's last step. The calendar counts a newcomer only after its first sync, too late to turn it away."""
        calendar = self._calendar
        if (number := self._rounds.loaders.number) not in calendar.readers and (own := self.progress()):
            calendar = calendar.following(calendar.step, {str(number): own}, patience=calendar.step, notice=None)
        return calendar.last_step()

    def _schedule_position(self) -> float:
        own = self.progress()
        assert own is not None
        return schedules.position_at(self.step, self._calendar, own, self.at_planned_end, self._schedulers.epoch_factor)

    def _update_schedulers(self, update: Callable[..., None], interval: str, update_plateau_schedulers: bool) -> None:
        if self._is_shared and interval == "step" and not update_plateau_schedulers:
            self._move_schedulers()
        else:
            update(interval, update_plateau_schedulers)

    def _move_schedulers(self) -> None:
        # A machine that joins skips steps before it knows the length.
        if self._has_chosen_length:
            self._schedulers.move_to(self._schedule_position())

    def _move_manual_schedulers(self) -> None:
        def batches() -> float | None:
            return self._schedule_position() * self._reading.step_batches if self._is_shared else None

        self._schedulers.after_manual_batch(batches, is_at_edge=self._ends_epoch or self._batches.current.ready == 1)

    def _agree_on_decisions(self) -> None:
        datasets = self._rounds.validations.datasets
        if self._decided_at is not None:
            self._decisions.note(self._decided_at, datasets)
            self._decided_at = None
        if self._is_shared:
            has_same_schedule = self._schedulers.hash == self._calendar.script.schedule
            self._decisions.adopt(self._calendar, self._validated_until, has_same_schedule, datasets)

    # ------------------------------------------------------------------ validations and the end

    def _next_validation(self) -> float:
        return limits.next_validation(self.trainer, self._calendar, self._validated_until)

    def _validate_if_due(self, end_batch: Callable[[Any], None], fetcher: Any) -> None:
        """Validate at the run's steps, and when the machine has the last model."""
        trainer = self.trainer
        rounds = self._rounds
        rounds.validation_number = None
        # A resumed fit may repeat a validation before its first batch.
        if self._step_before_batch is None:
            end_batch(fetcher)
            return
        self._step_before_batch = None
        self._move_manual_schedulers()
        if private.is_stopping(trainer) or self.at_planned_end:
            rounds.take_last_rounds()

        if rounds.has_last_model:
            is_due = self._begin_last_validation()
        elif loops.validation_seconds(trainer) is not None:
            is_due = loops.validates_next(trainer)
        else:
            step = self._due_validation()
            is_due = step is not None
            if step is not None:
                rounds.validation_number = 2 * step
                self._decided_at = step
        with private.validating_if(trainer, is_due):
            end_batch(fetcher)

    def _due_validation(self) -> int | None:
        """Return the run's step for the validation that follows this batch, if one does."""
        if not self._is_shared:
            self._validated_until = self.step
            return self.step if loops.validates_next(self.trainer) else None
        # A machine that has caught up beyond the end of the epoch validates after the batch that ends it.
        if self._validation_due == self._last_step_of_epoch() and self.trainer.check_val_every_n_epoch is not None:
            is_due = self._ends_epoch and math.isfinite(self._validation_due)
        else:
            is_due = self.step >= self._validation_due
        if is_due or self.step < self._validation_due:
            self._validated_until = self.step
        return int(self._validation_due) if is_due else None

    def _begin_last_validation(self) -> bool:
        """Return whether the last model has yet to be validated."""
        is_due = self.trainer.enable_validation and not self._has_validated_last
        self._has_validated_last = True
        # Other validations have even numbers. A machine that leaves early validates by itself.
        self._rounds.validation_number = 2 * self._calendar.step + 1 if self._calendar.ended else None
        return bool(is_due)

    def _end_training(self, end: Callable[[], None]) -> None:
        """Validate the last model, if the fit was stopped after its last batch, as by ``EarlyStopping``."""
        trainer = self.trainer
        self._rounds.take_last_rounds()
        if self._begin_last_validation():
            private.validate(trainer)
        # The others have completed the last epochs while this machine was behind.
        if self._calendar.ended and self._calendar.epochs >= trainer.max_epochs > 0:
            pass_epochs(trainer, trainer.max_epochs, self._rounds)
            trainer.should_stop = False
        end()

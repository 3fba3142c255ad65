"""The learning-rate schedulers of a Trainer that move with its steps, when its epochs change their length."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from lightning_dopt._utils.patch import patch, patched, wrap
from lightning_dopt.checkpoints import _private_loops as loops
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import rank_zero_info
from lightning_dopt.strategies.base import lengths, schedules
from lightning_dopt.strategies.base.loop import TrainerLoop

KEY = "lightning_dopt.schedules"
"""Entry of a checkpoint with the epoch that its schedulers were built for. Without it, they move once in each step."""
_SAME = 0.01
"""Two lengths that differ by less than this share count as one."""


def schedulers_of(trainer: Any) -> list[Any]:
    """Return the present schedulers of a Trainer."""
    return [config.scheduler for config in trainer.lr_scheduler_configs]


class StepSchedulers:
    """Moves the schedulers to a position; see :mod:`.schedules`."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self.position = 0
        """The position of the schedulers with ``interval="step"``."""
        self.is_moving = False
        self._manual: list[schedules.ManualSchedule] = []

    @property
    def _configs(self) -> list[Any]:
        """The configurations of the schedulers that Lightning moves in each step."""
        if not self._trainer.lightning_module.automatic_optimization:
            return []
        configs = self._trainer.lr_scheduler_configs
        return [config for config in configs if config.interval == "step" and not config.reduce_on_plateau]

    def _counted_position(self) -> int:
        """Return the position that a scheduler shows itself; 0 if none does."""
        for config in self._configs:
            if getattr(config.scheduler, "last_epoch", 0) > 0 and config.frequency == 1:
                return int(config.scheduler.last_epoch)
        return 0

    def take_over(self, patches: ExitStack) -> None:
        """Prepare to move the schedulers."""
        trainer = self._trainer
        if not trainer.lightning_module.automatic_optimization:
            counting = filter(schedules.is_counting, schedulers_of(trainer))
            self._manual = list(map(schedules.ManualSchedule, counting))
        kind = type(trainer)
        usual = kind.global_step.fget

        # Schedulers such as timm's are moved by `global_step`.
        def global_step(asked: Any) -> Any:
            return self.position if self.is_moving and asked is trainer else usual(asked)

        patches.callback(patch(kind, global_step=property(global_step)))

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

    def before_manual_batch(self) -> None:
        """Prepare for the user's own steps of schedulers."""
        for schedule in self._manual:
            schedule.before_batch()

    def after_manual_batch(self, batches: Callable[[], float | None], is_at_edge: bool) -> None:
        """Move the schedulers that the user's code steps; see :meth:`.schedules.ManualSchedule.after_batch`."""
        for schedule in self._manual:
            schedule.after_batch(batches(), is_at_edge)


class ResumedSchedulers(StepSchedulers):
    """Keeps the schedulers of fixed ranks at the run's position, once a resume with other ranks has changed the epochs."""

    def __init__(self, trainer: Any) -> None:
        super().__init__(trainer)
        self.loaded: dict[str, Any] | None = None
        """The entry of the checkpoint, until training starts."""
        self._patches = ExitStack()
        self._follows = False
        self._built_for = 0
        """The steps of an epoch in the schedules; 0 if epochs have no known length or number."""
        self._built: list[dict[str, Any]] = []
        """The states of the followers before a checkpoint was loaded into them."""
        self._signatures: list[list[float] | None] = []
        """The :func:`.lengths.signature` of each follower as this start has built it."""
        wrap(self._patches, loops.checkpoint_connector(trainer), "restore_lr_schedulers", self._restore)

    def _restore(self, restore: Callable[[], None]) -> None:
        if self.loaded is not None:
            self._built = [scheduler.state_dict() for scheduler in self._followers]
            self._signatures = list(map(lengths.signature, self._followers))
        restore()

    @property
    def _followers(self) -> list[Any]:
        """The schedulers that may move in each step."""
        if self._trainer.lightning_module.automatic_optimization:
            return [config.scheduler for config in self._configs]
        return list(filter(schedules.is_counting, schedulers_of(self._trainer)))

    def _steps_of(self, batches: int) -> int:
        return math.ceil(batches / self._trainer.accumulate_grad_batches)

    def save(self, checkpoint: dict[str, Any]) -> None:
        """Add the entry to a checkpoint that has schedulers."""
        trainer = self._trainer
        if self._built_for and checkpoint.get("lr_schedulers") and self._followers:
            checkpoint[KEY] = {
                "ranks": trainer.world_size,
                "batches": trainer.num_training_batches,
                "built_for": self._built_for,
                "position": self.position if self._follows else None,
                "length": self._built_for * trainer.max_epochs,
                "signatures": self._signatures,
            }

    def start(self) -> None:
        """Begin to train, with the restored schedulers."""
        self.close()
        trainer = self._trainer
        saved, self.loaded = self.loaded, None
        batches = trainer.num_training_batches
        self._built_for = self._steps_of(batches) if trainer.max_epochs > 0 and batches < math.inf else 0
        self._follows = False
        if saved is None:
            self._signatures = list(map(lengths.signature, self._followers))
        if saved is None or not (self._built_for and self._built):
            return
        has_moved = saved["ranks"] != trainer.world_size and saved["built_for"] != self._built_for
        self._follows = has_moved or saved["position"] is not None
        if not self._follows:
            return
        self.position = saved["position"] or self._counted_position() or trainer.global_step
        self.take_over(self._patches)
        if saved["built_for"] != self._built_for:
            self._fit_length(saved)
        if saved["batches"] != batches:
            loops.keep_share_of_epoch(trainer, saved["batches"])
            rank_zero_info(
                "An epoch has another length now, so the schedulers follow the share of the run that is done"
            )
        wrap(self._patches, trainer.fit_loop.epoch_loop, "update_lr_schedulers", self._update)

    def _keeps_length(self, saved: dict[str, Any]) -> bool:
        """Return whether the restored schedulers have the stored length. If not, they are as this start has built them."""
        followers = self._followers
        limit = self._trainer.max_steps if self._trainer.max_steps > 0 else math.inf
        before = min(saved["length"], limit)
        now = min(self._built_for * self._trainer.max_epochs, limit)

        def is_new(own: list[float] | None, stored: list[float] | None) -> bool:
            if own is None or "signatures" in saved:
                return own is None or own != stored
            # Checkpoints of 0.9.0 and before have none.
            return before != now and any(math.isclose(number, now, rel_tol=_SAME) for number in own)

        stored = saved.get("signatures") or self._signatures
        are_new = list(map(is_new, self._signatures, stored))
        if not any(are_new):
            return True
        _load(followers, self._built)
        others = (scheduler for scheduler, new in zip(followers, are_new, strict=False) if not new)
        if any(lengths.ends_at(each, before, _SAME) and not lengths.ends_at(each, now, _SAME) for each in others):
            raise RefusalError(
                f"with {self._trainer.world_size} rank(s), only some learning-rate schedules have the stored length; "
                f"resume with {saved['ranks']} rank(s), or build all of them for trainer.estimated_stepping_batches"
            )
        return False

    def _fit_length(self, saved: dict[str, Any]) -> None:
        """Keep the restored schedulers, or else step those of this start to the share of the run that is done."""
        trainer = self._trainer
        followers = self._followers
        counts = [getattr(scheduler, "last_epoch", 0) for scheduler in followers]
        if self._keeps_length(saved):
            self._built_for = saved["built_for"]
            return
        stretch = self._built_for / saved["built_for"]
        if 0 < trainer.max_steps <= self._built_for * trainer.max_epochs:
            stretch = trainer.global_step / max(self.position, 1)
        # Many schedulers compute a learning rate from the one before.
        for scheduler, state in zip(followers, self._built, strict=True):
            for group, lr in zip(scheduler.optimizer.param_groups, state.get("_last_lr", ()), strict=False):
                group["lr"] = lr
        position, self.position = self.position * stretch, 0
        self.move_to(position)
        if not trainer.lightning_module.automatic_optimization:
            for scheduler, count in zip(followers, counts, strict=True):
                schedules.move_to(scheduler, math.floor(count * stretch))

    def _update(self, update: Callable[..., None], interval: str, update_plateau_schedulers: bool) -> None:
        trainer = self._trainer
        if interval != "step" or update_plateau_schedulers:
            update(interval, update_plateau_schedulers)
            return
        batches = trainer.fit_loop.batch_idx + 1
        epochs = trainer.current_epoch + self._steps_of(batches) / self._steps_of(trainer.num_training_batches)
        is_last = TrainerLoop(trainer).at_planned_end
        position = schedules.position_of(
            trainer.global_step, epochs, max(trainer.max_steps, 0), trainer.max_epochs, self._built_for, is_last
        )
        self.after_manual_batch(lambda: position, is_at_edge=batches == 1 or trainer.is_last_batch)
        if not loops.accumulates(trainer):
            self.move_to(position)

    def close(self) -> None:
        """Give Lightning its schedulers back."""
        self._patches.close()


def _load(schedulers: list[Any], states: list[dict[str, Any]]) -> None:
    """Give schedulers other states, but keep their peak learning rates, which a tuner may have found."""
    for scheduler, state in zip(schedulers, states, strict=True):
        peaks = {"base_lrs": scheduler.base_lrs} if "base_lrs" in state else {}
        scheduler.load_state_dict(state | peaks)

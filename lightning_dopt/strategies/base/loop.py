"""A training loop as plans and sites see it, and Lightning's Trainer as one."""

from __future__ import annotations

import math
from typing import Any, Protocol

from torch import Tensor, nn
from torch.optim import Optimizer

from lightning_dopt._utils.patch import patched
from lightning_dopt.lightning import Trainer, _private
from lightning_dopt.strategies.base.facts import shared_facts
from lightning_dopt.strategies.base.places import Place
from lightning_dopt.strategies.base.schedules import out_of_order


class Loop(Protocol):
    """A training loop: that of Lightning, of transformers, or of the user."""

    @property
    def module(self) -> nn.Module:
        """The module with all weights."""

    @property
    def optimizers(self) -> list[Optimizer]:
        """The optimizers, without wrappers."""

    @property
    def scaler(self) -> Any:
        """The ``GradScaler``, or ``None``."""

    @property
    def step(self) -> int:
        """The number of complete steps of the run, with those that were skipped."""

    @property
    def is_last_step(self) -> bool:
        """Whether the loop is known to take no further step, alike on all ranks."""

    @property
    def shows_frozen(self) -> bool:
        """Whether the user's code has had its turn to freeze layers. At the start of a resumed run, it has not."""

    def weights_in_use(self) -> set[Tensor]:
        """Return weights that are being trained, although they may require no gradient at this moment."""

    def loadable_tensors(self) -> list[Tensor]:
        """Return the parameters, and then the buffers, that only the user's code changes until the first step begins."""

    def call_at(self, place: Place) -> str:
        """Return the call with which the user's code reaches a place; nothing if the loop goes there by itself."""

    def ends(self) -> tuple[float, float]:
        """Return the step that the loop does not pass, and the one that its data would take it to; infinite if unknown."""

    def next_save(self) -> float:
        """Return the next step that must not be skipped."""

    def skip(self, steps: int) -> None:
        """Move :attr:`step` forward, and the schedules that follow it."""

    def stop(self) -> None:
        """End after the present step."""

    def shared_facts(self) -> dict[str, Any]:
        """Return the facts from the user's code that all ranks and sites must have in common."""

    def checkpoint_of(self, state_dict: dict[str, Any]) -> dict[str, Any]:
        """Return a checkpoint of these weights, with the description of the model that ``dopt export`` needs."""


class TrainerLoop:
    """The :class:`Loop` of ``Trainer.fit``, which documents the methods. Its steps are the Trainer's ``global_step``."""

    def __init__(self, trainer: Trainer) -> None:
        self.trainer = trainer

    @property
    def module(self) -> nn.Module:
        """The ``LightningModule``."""
        return self.trainer.lightning_module

    @property
    def optimizers(self) -> list[Optimizer]:
        """The present optimizers."""
        return list(map(_private.unwrap_optimizer, self.trainer.optimizers))

    @property
    def scaler(self) -> Any:
        """The scaler of the precision plugin."""
        return getattr(self.trainer.precision_plugin, "scaler", None)

    @property
    def step(self) -> int:
        """The Trainer's ``global_step``."""
        return self.trainer.global_step

    @property
    def in_last_batch(self) -> bool:
        """Whether this is the last batch of the last epoch."""
        return self.trainer.is_last_batch and self.trainer.current_epoch + 1 == self.trainer.max_epochs

    @property
    def at_planned_end(self) -> bool:
        """Whether training has reached ``max_steps`` or its last batch."""
        return 0 < self.trainer.max_steps <= self.trainer.global_step or self.in_last_batch

    @property
    def is_last_step(self) -> bool:
        """Whether training has reached its planned end. ``should_stop`` does not count, since ranks may differ in it."""
        trainer: Any = self.trainer
        # Unlike current_epoch, this count stays the same from the last validation to the end of the fit.
        is_last_epoch = trainer.fit_loop.epoch_progress.current.started == trainer.max_epochs
        return 0 < trainer.max_steps <= trainer.global_step or (is_last_epoch and trainer.is_last_batch)

    @property
    def shows_frozen(self) -> bool:
        """Whether the sanity check is over."""
        return not self.trainer.sanity_checking

    def weights_in_use(self) -> set[Tensor]:
        """Return none, since the Trainer asks between two batches."""
        return set()

    def loadable_tensors(self) -> list[Tensor]:
        """Return all parameters and buffers."""
        return [*self.module.parameters(), *self.module.buffers()]

    def call_at(self, place: Place) -> str:
        """Return nothing."""
        return ""

    def ends(self) -> tuple[float, float]:
        """Return ``max_steps``, and Lightning's estimate."""
        trainer = self.trainer
        end = estimate = math.inf
        if trainer.max_steps > 0:
            end = trainer.max_steps
        # With manual optimization Lightning cannot count the steps.
        if trainer.lightning_module.automatic_optimization and trainer.estimated_stepping_batches > 0:
            estimate = trainer.estimated_stepping_batches
        return end, estimate

    def next_save(self) -> float:
        """Return the next step at which a ``ModelCheckpoint`` saves."""
        return _private.next_save(self.trainer)

    def skip(self, steps: int) -> None:
        """Move the Trainer's step, and the schedulers that Lightning steps."""
        trainer = self.trainer
        module = trainer.lightning_module
        first = {"step": trainer.global_step}
        length = {"step": 1}
        # The machine's own epochs move their schedulers. If the run's steps end the fit, skipped epochs must do so too.
        if trainer.num_training_batches < math.inf and trainer.max_steps == self.ends()[1]:
            length["epoch"] = math.ceil(trainer.num_training_batches / trainer.accumulate_grad_batches)
            own_batches = trainer.fit_loop.epoch_loop.batch_progress.total.completed
            first["epoch"] = max(trainer.global_step - own_batches // trainer.accumulate_grad_batches, 0)
        _private.skip_steps(trainer, steps)
        for config in trainer.lr_scheduler_configs:
            if module.automatic_optimization and config.interval in length and not config.reduce_on_plateau:
                before, period = first[config.interval], length[config.interval] * config.frequency
                with out_of_order([config.scheduler]):
                    for _ in range((before + steps) // period - before // period):
                        module.lr_scheduler_step(config.scheduler, None)

    def stop(self) -> None:
        """Stop the Trainer, unless it ends anyway."""
        if not self.at_planned_end:
            self.trainer.should_stop = True

    def shared_facts(self) -> dict[str, Any]:
        """Return the facts of the module and the data module."""
        return shared_facts(self.trainer)

    def checkpoint_of(self, state_dict: dict[str, Any]) -> dict[str, Any]:
        """Return a checkpoint as the module's own hook leaves it."""
        with patched(self.trainer.strategy, lightning_module_state_dict=state_dict.copy):
            return _private.dump_checkpoint(self.trainer, weights_only=True)

"""Run a plan along the steps that a module with manual optimization really takes.

Which steps count
-----------------

The strategy sees each call of ``step``, with or without Lightning's wrapper. With several optimizers, one of them counts the
steps of a round; ``clock=k`` selects it by its position in ``configure_optimizers``. A batch without a step of that optimizer
also counts in these cases:

| the batch has | it counts |
|---|---|
| a step of another optimizer, as in a second phase | at once if the counting optimizer stepped in the first two batches, and otherwise after eight such batches |
| an update by hand, or by an optimizer that the Trainer does not have | at once |
| no update, because this replica has left its step out | if the counting optimizer stepped in the first two batches and the module does not accumulate, or if the gradients are cleared by the end of ``training_step`` |

The last rule lets one machine skip a bad batch while the others continue. If the Trainer stops or saves by steps,
``global_step`` then counts the skipped step too, as it does one that loss scaling skips. Any other step that only some replicas
take puts the ranks out of step. That includes all skipped steps under plans with corrections.

Gossip that averages before or during the step (``order="cta"`` or ``"awc"``) allows only one step of the counting optimizer in
each ``training_step``.
"""  # noqa: E501  rows of tables cannot be broken

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from torch import Tensor
from torch.optim import Optimizer
from typing_extensions import override

from lightning_dopt._utils.patch import ignore
from lightning_dopt.engine import Engine
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import _private
from lightning_dopt.strategies.base.driver import PlanDriver
from lightning_dopt.strategies.base.freezing import Freezing
from lightning_dopt.strategies.base.optimizers import parameters_of
from lightning_dopt.strategies.base.step_hooks import StepHooks
from lightning_dopt.strategies.replica.backward import BackwardPasses, Witness
from lightning_dopt.strategies.replica.step_history import StepHistory
from lightning_dopt.sync.two_levels import keeps_replicas_equal


@dataclass
class _Batch:
    """What has happened since the end of the last ``training_step``."""

    has_backward: bool = False
    has_counted: bool = False
    """Whether the counting optimizer has stepped."""
    has_stepped: bool = False
    """Whether any optimizer of the Trainer has."""
    epoch: int | None = None
    """The epoch of the last such step."""
    other: Optimizer | None = None
    """An optimizer outside of the Trainer that has stepped weights of the plan."""


class ManualSteps(StepHooks):
    """Finds and counts steps, however the module calls its optimizers.

    Args:
        driver: Has the engine. A new engine needs a new object.
        step_history: Outlasts the engine.
        count: Runs the syncs that are due after a step.
        passes: Averages the gradients.
        freezing: Is told of the weights that ``training_step`` freezes and thaws.
    """

    driver: PlanDriver

    def __init__(
        self,
        driver: PlanDriver,
        step_history: StepHistory,
        count: Callable[[], None],
        passes: BackwardPasses,
        freezing: Freezing,
    ) -> None:
        super().__init__(driver)
        self._step_history = step_history
        self._count = count
        self._passes = passes
        self._freezing = freezing
        self._ready: set[int] = set()
        """The positions of the optimizers with gradients that are complete for their step."""
        self._awaits_closure: set[int] = set()
        self._batch = _Batch()
        self._skipped: Witness | None = None
        """The gradients that the last batch has left, if it was taken for a skipped step."""

        self._planned = list(driver.engine.parameters.values())
        self._frozen = [[p for p in parameters_of(each) if not p.requires_grad] for each in self.optimizers]
        self._frozen_before: set[int] = set()
        self._versions: list[int] | None = None
        self._looks_for_updates = True
        """Whether the module may update its weights by hand, since no optimizer has stepped yet."""
        self._global_step = 0
        self._trainer_counts = False
        """Whether the Trainer has counted a step of this module by itself."""

    def close(self) -> None:
        """Remove all hooks."""
        self._hooks.close()

    # ------------------------------------------------------------------ backward passes

    def before_backward(self, loss: Tensor) -> None:
        """Begin a call of ``manual_backward``."""
        self._batch.has_backward = True
        self._ready.clear()
        skipped, self._skipped = self._skipped, None
        if skipped is not None and skipped.is_unchanged:
            self._step_history.accumulates()
        self._passes.before_backward(loss)

    # ------------------------------------------------------------------ steps

    @override
    def sync_gradients(self, optimizer: Optimizer) -> None:
        if not self.follows(optimizer):
            return
        position = self.driver.position(optimizer)
        if position in self._ready:
            return
        self._ready.add(position)
        self._passes.within_step(ignore, optimizer)()

    def then_sync(self, closure: Callable[[], Any], optimizer: Optimizer) -> Callable[[], Any]:
        """Return a closure after which the gradients of an optimizer are complete."""

        def closure_and_sync() -> Any:
            result = closure()
            self.driver.uncompiled(self.sync_gradients, optimizer)
            return result

        return closure_and_sync

    @override
    def _with_sync(self, closure: Callable[[], Any], optimizer: Optimizer) -> Callable[[], Any]:
        self._awaits_closure.add(self.driver.position(optimizer))
        return self.then_sync(closure, optimizer)

    @override
    def _before_update(self, optimizer: Optimizer) -> None:
        if self.driver.position(optimizer) in self._awaits_closure:
            # An optimizer such as SAM moves the weights before its closure.
            self.driver.writes.before_update(ignore)
        else:
            self.sync_gradients(optimizer)

    @override
    def _end_update(self, optimizer: Optimizer) -> None:
        position = self.driver.position(optimizer)
        self._ready.discard(position)
        self._awaits_closure.discard(position)

    @override
    def _after_update(self, optimizer: Optimizer) -> None:
        driver = self.driver
        position = driver.position(optimizer)
        self._passes.stepped(driver.group(position))
        self._freezing.keep([p for p in self._frozen[position] if p.grad is not None])
        driver.writes.stepped()
        self._batch.has_stepped = True
        self._batch.epoch = driver.trainer.current_epoch
        if driver.is_clock(optimizer):
            self._batch.has_counted = True
            self._count()

    @override
    def _before_other_step(self, optimizer: Optimizer) -> None:
        if not set(map(id, self._planned)).isdisjoint(map(id, parameters_of(optimizer))):
            self._batch.other = optimizer

    # ------------------------------------------------------------------ batches

    def begin_batch(self) -> None:
        """Begin a call of ``training_step``."""
        self._global_step = self.driver.trainer.global_step
        self._frozen_before = _frozen(self._planned)
        self._versions = _versions(self._planned) if self._looks_for_updates else None

    def end_batch(self) -> None:
        """End that call. Count it as a step if the counting optimizer rests, or if the module has left a step out."""
        self._freezing.keep([p for p in self._planned if not p.requires_grad and id(p) not in self._frozen_before])
        batch, self._batch = self._batch, _Batch()
        self._trainer_counts |= self.driver.trainer.global_step != self._global_step
        self._looks_for_updates &= not batch.has_stepped
        may_have_moved = self._looks_for_updates and batch.has_backward
        has_moved = may_have_moved and self._versions != _versions(self._planned)
        if batch.has_counted:
            self._step_history.stepped()
        elif batch.has_stepped:
            if self._step_history.counts_others():
                self._count()
        elif batch.other is not None or has_moved:
            self._count_own_update(batch.other)
        else:
            self._count_if_skipped(batch)
            return
        if self.driver.engine.within_machine and not self._is_rest_of_epoch(batch):
            # The rounds of a hosted run follow the Trainer's step, which counts only the calls of Lightning's wrapper.
            self._advance_trainer()

    def _is_rest_of_epoch(self, batch: _Batch) -> bool:
        """Return whether the only step was a further one at the end of the last epoch, which DDP would not count."""
        return self._trainer_counts and batch.epoch == self.driver.trainer.current_epoch - 1

    def _count_own_update(self, optimizer: Optimizer | None) -> None:
        """Count a change of the weights by hand, or by an optimizer that the Trainer does not have."""
        plan = self.driver.engine.plan
        if not (plan.pools or any(correction.directs for correction in plan.corrections)):
            self.driver.writes.stepped()
            self._count()
        elif self._step_history.counts_others():
            update = "an update by hand" if optimizer is None else f"a further {type(optimizer).__name__}"
            raise RefusalError(
                f"{update} trains the weights, but this strategy replaces the step of the optimizers from "
                'configure_optimizers; step one of these, or use strategy="slow_link"'
            )

    def _count_if_skipped(self, batch: _Batch) -> None:
        """Take part in the exchange of a step that this replica has left out, and that others may have taken."""
        driver = self.driver
        has_discarded = batch.has_backward and all(parameter.grad is None for parameter in self._planned)
        is_skip = self._step_history.is_skip(has_discarded)
        if not (is_skip and counts_skipped_steps(driver.engine)):
            return
        self._skipped = Witness.among(self._planned)
        driver.writes.stepped()
        self._count()
        if driver.trainer.max_steps > 0 or _private.next_save(driver.trainer) < math.inf:
            # Ranks would otherwise stop, or save, after different batches.
            self._advance_trainer()

    def _advance_trainer(self) -> None:
        if self.driver.trainer.global_step == self._global_step:
            _private.count_manual_step(self.driver.trainer)


def counts_skipped_steps(engine: Engine) -> bool:
    """Return whether a replica takes part in the exchange of a step that it has left out, since others may have taken it."""
    decide_alike = engine.world.size == engine.plan.within or keeps_replicas_equal(engine.plan.between_replicas())
    # A correction needs the gradients of each step.
    return not (decide_alike or engine.corrections)


def _frozen(parameters: list[Tensor]) -> set[int]:
    return {id(parameter) for parameter in parameters if not parameter.requires_grad}


def _versions(parameters: list[Tensor]) -> list[int]:
    return [parameter._version for parameter in parameters]

"""Runs a plan around the steps of a loop that knows nothing of plans."""

from __future__ import annotations

import traceback
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer
from typing_extensions import override

from lightning_dopt._utils.patch import ignore, patch
from lightning_dopt.errors import RefusalError
from lightning_dopt.loops.loop import UserLoop
from lightning_dopt.strategies.base.driver import LoopDriver, not_compiled
from lightning_dopt.strategies.base.optimizers import parameters_of
from lightning_dopt.strategies.base.replica import Replica
from lightning_dopt.strategies.base.step_hooks import StepHooks
from lightning_dopt.strategies.base.user_collectives import UserCollectives

UNSEEN_STEPS = 16
"""Steps of other optimizers of the model, without one that the plan counts, after which the loop is refused."""


class Steps(StepHooks):
    """Calls a driver around each step of a loop. An optimizer with the parameters of an attached one takes its place.

    Args:
        driver: Runs the plan.
        model: The module that the loop calls.
    """

    loop: UserLoop
    replica: Replica
    _collectives: UserCollectives | None = None
    _may_clip_first = False
    """Whether the loop may clip each rank's own gradients: its author has asked for no sync of them."""
    _may_begin_late = False
    """Whether a message that should leave before the forward pass may leave after it: the user has asked for no such order."""

    def __init__(self, driver: LoopDriver, model: nn.Module) -> None:
        super().__init__(driver)
        self.model = model
        self._begun = False
        """Whether :meth:`before_step` has run for the present step."""
        self._is_before_forward = False
        """Whether the loop has begun this step itself. Then no graph holds the buffers yet, on any rank."""
        self._has_stepped = False
        self._synced: set[int] = set()
        """The positions of the optimizers with gradients that are already synchronized in this step."""
        self._last_gradients: dict[int, tuple[Any, int]] = {}
        """For each position, the gradient that was written last, and its version at that time."""
        self._unseen_steps = 0
        self._sync_makes_updates = any(correction.directs for correction in driver.engine.plan.corrections)
        """Whether the sync turns gradients into updates, so that clipping must come before it."""
        self._needs_forward = False
        """Whether the plan acts before the forward pass."""
        self._gradient_hooks = self._hooks.enter_context(ExitStack())
        self._follow_engine()

    def _follow_engine(self) -> None:
        """Watch the gradients of the weights that the plan has now."""
        driver = self.driver
        hooks = self._gradient_hooks
        hooks.close()
        # The news of a thawed layer travels with the gradients, so that other steps need no message for it.
        exchange = driver.engine.gradient_exchange
        exchange.has_strays = lambda: self.replica.freezing.look()
        exchange.expects_strays = lambda: self.replica.freezing.may_thaw
        if not driver.idle:
            for position, names in enumerate(driver.index.groups):
                record = partial(self._on_gradient, position)
                for name in names:
                    parameter: Any = driver.index.trainable[name]
                    hooks.enter_context(parameter.register_post_accumulate_grad_hook(record))
        self._watch_forward()

    def _watch_forward(self) -> None:
        """Add a forward hook once the plan needs one. It splits a compiled graph, so other plans get none."""
        engine = self.driver.engine
        if not self._needs_forward and (engine.corrections or not engine.begun):
            self._needs_forward = True
            self._hooks.enter_context(self._on_forward(lambda *_: self._begin_step()))

    def _before_step(self) -> None:
        """Begin a step that the plan counts."""
        raise NotImplementedError

    def _after_step(self) -> None:
        """Run the syncs that are due after a step that the plan counts."""
        raise NotImplementedError

    def _replace_optimizer(self, position: int, optimizer: Optimizer) -> None:
        """Continue with another optimizer for the same parameters."""
        raise NotImplementedError

    def _on_forward(self, function: Callable[[Any, Any], None]) -> Any:
        """Call a function with the arguments of each forward pass that trains. Return the handle of the hook."""

        def hook(module: nn.Module, args: Any, options: Any) -> None:
            # A deep copy of the model has this hook, too.
            if module is self.model and module.training and torch.is_grad_enabled():
                function(args, options)

        uncompiled = not_compiled(hook)

        def hook_outside_graphs(*arguments: Any) -> None:
            # A model that is compiled with fullgraph=True must not be split for an overlap.
            if not torch.compiler.is_compiling():
                uncompiled(*arguments)

        chosen = hook_outside_graphs if self._may_begin_late else uncompiled
        return self.model.register_forward_pre_hook(chosen, with_kwargs=True)

    @override
    def _with_sync(self, closure: Callable[[], Any], optimizer: Optimizer) -> Callable[[], Any]:
        self._begin_step()
        self._synced.add(self.driver.position(optimizer))
        return partial(self.driver.uncompiled, self._then_sync, closure, optimizer)

    def _then_sync(self, backward: Callable[[], Any], optimizer: Optimizer) -> Any:
        """Complete the gradients of an optimizer, with those of weights that were thawed since the plan last followed them."""

        def backward_and_note() -> Any:
            loss = backward()
            self._note_update(optimizer)
            return loss

        result = self.driver.wrap(ignore if backward is ignore else backward_and_note, optimizer)()
        self.replica.freezing.look()
        if not self.driver.idle:
            self.replica.average_strays(self.driver.engine.gradient_exchange.may_have_strays)
        return result

    def _note_update(self, optimizer: Optimizer) -> None:
        self.loop.updates.note(optimizer, self.loop.step, self.driver.index.trainable.values())

    def _on_gradient(self, position: int, parameter: Any) -> None:
        if not self._in_step:
            # The loop may have left out the step after its last sync.
            self._synced.discard(position)
        if not self._sync_makes_updates:
            self._record_gradient(position, parameter)

    def _record_gradient(self, position: int, parameter: Any) -> None:
        self._last_gradients[position] = (parameter.grad, parameter.grad._version)

    def before_step(self) -> None:
        """Begin a step, before its forward pass.

        Only needed if the plan acts there and the loop never calls the model itself, or to make buffers equal that the loop has
        changed since the last step.
        """
        self._begin_step(is_before_forward=True)

    def _begin_step(self, is_before_forward: bool = False) -> None:
        if not self._begun:
            self._begun = True
            self._is_before_forward = is_before_forward
            self._before_step()

    @override
    def sync_gradients(self, optimizer: Optimizer | None = None, backward: Callable[[], Any] | None = None) -> Any:
        """Synchronize gradients before clipping, instead of in ``optimizer.step()``. Call it after the last backward pass.

        Args:
            optimizer: Which of several; ``None`` means the first.
            backward: Runs that pass here instead, so that gradients are sent meanwhile. Its result is returned.
        """
        optimizer = optimizer or self.optimizers[0]
        if not self.follows(optimizer):
            return None if backward is None else backward()
        if self.driver.position(optimizer) in self._synced:
            if backward is None:
                return None
            loss = backward()
            self.sync_gradients(optimizer)
            return loss
        has_missed_forward = self._needs_forward and not self._begun and backward is None
        if has_missed_forward and not self._may_begin_late and self.driver.is_clock(optimizer):
            raise RefusalError("attach: the model was not called in training mode; begin steps with run.before_step()")
        if backward is None:
            self._note_update(optimizer)
        self._begin_step()
        if self.driver.engine.passes == 2:
            raise RefusalError(
                "attach: the plan takes two passes; it needs optimizer.step(closure) and no loss scaling"
            )
        result = self._then_sync(backward or ignore, optimizer)
        position = self.driver.position(optimizer)
        self._synced.add(position)
        if self._sync_makes_updates and backward is None:
            for parameter in optimizer.param_groups[0]["params"]:
                if parameter.grad is not None:
                    self._record_gradient(position, parameter)
        return result

    @override
    def _before_update(self, optimizer: Optimizer) -> None:
        if self.driver.scaler is None and not self._has_stepped and _is_called_by_scaler():
            raise RefusalError("attach(scaler=None): a GradScaler skips steps on some ranks only; pass it as scaler")
        self._check_order_of_clipping(self.driver.position(optimizer))
        self.sync_gradients(optimizer)
        self._has_stepped = True
        if self._collectives is not None:
            self._collectives.before_optimizer()

    def _check_order_of_clipping(self, position: int) -> None:
        """Refuse a loop that has changed its gradients in place on the wrong side of their sync."""
        gradient, version = self._last_gradients.get(position, (None, 0))
        is_changed = gradient is not None and gradient._version != version
        if not is_changed or self._may_clip_first:
            return
        is_synced = position in self._synced
        if self._sync_makes_updates and is_synced:
            raise RefusalError("attach: this plan needs gradients to be clipped or scaled before run.sync_gradients()")
        if not self._sync_makes_updates and not is_synced:
            raise RefusalError("attach: this plan needs gradients to be clipped or scaled after run.sync_gradients()")

    @override
    def _end_update(self, optimizer: Optimizer) -> None:
        position = self.driver.position(optimizer)
        self._last_gradients.pop(position, None)
        self._synced.discard(position)

    @override
    def _after_update(self, optimizer: Optimizer) -> None:
        if self._collectives is not None:
            self._collectives.after_optimizer()
        self.driver.writes.stepped()
        if not self.driver.is_clock(optimizer):
            return
        self._begun = False
        self._unseen_steps = 0
        if self._collectives is not None:
            self._collectives.after_step()
        self._after_step()

    # ------------------------------------------------------------------ other optimizers

    @override
    def follows(self, optimizer: Optimizer) -> bool:
        """Return whether an optimizer belongs to the run. A new one with the parameters of an attached one takes its place."""
        if optimizer in self.optimizers:
            return True
        if not self._is_independent(optimizer):
            return False
        trained = self._trained_by(optimizer)
        for position, attached in enumerate(self.optimizers):
            if trained and trained == self._trained_by(attached):
                self._replace_optimizer(position, optimizer)
                self._unpatch[position]()
                self._unpatch[position] = patch(optimizer, step=self._replaced_step(optimizer))
                return True
        return False

    def _is_independent(self, optimizer: Optimizer) -> bool:
        """Return whether an optimizer neither belongs to another run, nor wraps one of this run."""
        wraps = any(part is attached for part in vars(optimizer).values() for attached in self.optimizers)
        return not (wraps or hasattr(optimizer.step, "attached"))

    def _trained_by(self, optimizer: Optimizer) -> set[int]:
        return {id(parameter) for parameter in parameters_of(optimizer) if parameter.requires_grad}

    @override
    def _before_other_step(self, optimizer: Optimizer) -> None:
        of_model = set(map(id, self.driver.module.parameters()))
        if self._is_independent(optimizer) and not of_model.isdisjoint(self._trained_by(optimizer)):
            self._unseen_steps += 1
        if self._unseen_steps >= UNSEEN_STEPS:
            self._unseen_steps = 0
            raise RefusalError(
                f"attach: a new {type(optimizer).__name__} trains different parameters from the attached optimizer, "
                "which no longer steps, so nothing is exchanged; call run.finish(), then attach the new optimizer"
            )


def _is_called_by_scaler() -> bool:
    """Return whether the ``step`` of an enabled ``GradScaler`` is among the callers.

    Only the stack shows a scaler that ``attach`` was not given. ``GradScaler`` has no hooks, and leaves no trace on an optimizer
    unless that is fused. The other way would be to replace its ``step`` for the whole process. The stack is read at the first
    step only, and can only lead to a refusal.
    """
    for frame, _ in traceback.walk_stack(None):
        if frame.f_code.co_name == "step":
            caller = frame.f_locals.get("self")
            if isinstance(caller, torch.amp.GradScaler) and caller.is_enabled():
                return True
    return False

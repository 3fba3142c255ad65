"""Finds the steps of a loop that knows nothing of plans, by replacing methods of its optimizers and its loss scaler."""

from __future__ import annotations

import traceback
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from types import MethodType
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from lightning_dopt._utils.patch import patch
from lightning_dopt.errors import RefusalError
from lightning_dopt.loops.collectives import UserCollectives
from lightning_dopt.loops.weights import parameters_of
from lightning_dopt.strategies.base.driver import LoopDriver

UNSEEN_STEPS = 16
"""Steps of other optimizers of the model, without one that the plan counts, after which the loop is refused."""


class Steps:
    """Calls a driver around each ``optimizer.step()``, and around each ``scaler.step()``, which may skip the former.

    A hook on all optimizers of the process finds one that takes the place of an attached one.

    Args:
        driver: Runs the plan.
        model: The module that the loop calls.
    """

    _before_step: Callable[[], None]
    _after_step: Callable[[], None]
    _replace_optimizer: Callable[[int, Optimizer], None]
    _collectives: UserCollectives | None = None
    _may_clip_first = False
    """Whether the loop may clip each rank's own gradients: its author has asked for no sync of them."""

    def __init__(self, driver: LoopDriver, model: nn.Module) -> None:
        self.driver, self.model = driver, model
        self._begun = self._in_step = self._has_stepped = False
        self._synced: set[int] = set()  # positions of optimizers
        self._newest: dict[int, Any] = {}  # by position, the gradient that was written last, and its version then
        self._hooked: list[Optimizer] = []  # within a step that only the hooks see; a subclass nests them
        self._unseen = 0
        self._directs = any(correction.directs for correction in driver.engine.plan.corrections)
        self._needs_forward = bool(driver.engine.corrections) or not driver.engine.begun
        self._hooks = hooks = ExitStack()
        self._unpatch = [patch(each, step=self._replaced_step(each)) for each in self.optimizers]
        hooks.callback(self._restore_steps)
        for position, names in enumerate(driver.index.groups):
            for name in () if driver.idle or self._directs else names:
                parameter: Any = driver.index.trainable[name]
                hooks.enter_context(parameter.register_post_accumulate_grad_hook(partial(self._note, position)))
        if (scaler := driver.scaler) is not None:
            unscale = partial(self._after_sync, scaler.unscale_)
            hooks.callback(patch(scaler, step=partial(self._step, scaler.step), unscale_=unscale))
        hooks.enter_context(register_optimizer_step_pre_hook(_not_compiled(self._before_any_step)))
        hooks.enter_context(register_optimizer_step_post_hook(_not_compiled(self._after_any_step)))
        if self._needs_forward:  # only then: a hook splits a compiled graph
            hooks.enter_context(self._on_forward(lambda *_: self.before_step()))

    @property
    def optimizers(self) -> list[Optimizer]:
        """The optimizers of the run."""
        return self.driver.index.optimizers

    def _on_forward(self, function: Callable[[Any, Any], None]) -> Any:
        """Call a function with the arguments of each forward pass that trains. Return the handle of the hook."""

        def hook(module: nn.Module, args: Any, options: Any) -> None:  # copies of the module share this function
            if module is self.model and module.training and torch.is_grad_enabled():
                function(args, options)

        return self.model.register_forward_pre_hook(_not_compiled(hook), with_kwargs=True)

    def _restore_steps(self) -> None:
        for unpatch in self._unpatch:
            unpatch()

    def _replaced_step(self, optimizer: Optimizer) -> MethodType:
        original: Any = optimizer.step

        def step(_: Optimizer, closure: Any = None, **options: Any) -> Any:
            if closure is not None:
                options["closure"] = self._with_sync(closure, optimizer)
            return self._step(lambda _: original(**options), optimizer)

        vars(step).update(getattr(original, "__dict__", {}), attached=True)  # with the mark of a scheduler
        return MethodType(step, optimizer)  # a scheduler that is made later needs a bound method

    def _with_sync(self, closure: Callable[[], Any], optimizer: Optimizer) -> Callable[[], Any]:
        self.before_step()
        self._synced.add(self.driver.position(optimizer))
        return self.driver.wrap(closure, optimizer)

    def _note(self, position: int, parameter: Any) -> None:
        self._newest[position] = (parameter.grad, parameter.grad._version)

    def before_step(self) -> None:
        """Begin a step. Only needed if the plan acts before the forward pass, and the loop never calls the model itself."""
        if not self._begun:
            self._begun = True
            self._before_step()

    def sync_gradients(self, optimizer: Optimizer | None = None, backward: Callable[[], Any] | None = None) -> Any:
        """Synchronize gradients before clipping, instead of in ``optimizer.step()``. Call it after the last backward pass.

        Args:
            optimizer: Which of several; ``None`` means the first.
            backward: Runs that pass here instead, so that gradients are sent meanwhile. Its result is returned.
        """
        optimizer = optimizer or self.optimizers[0]
        if not self.follows(optimizer) or self.driver.position(optimizer) in self._synced:
            return backward and backward()
        if self._needs_forward and not (self._begun or backward) and self.driver.is_clock(optimizer):
            raise RefusalError("attach: the model was not called in training mode; begin steps with run.before_step()")
        self.before_step()
        if self.driver.engine.passes == 2:
            raise RefusalError(
                "attach: the plan takes two passes; it needs optimizer.step(closure) and no loss scaling"
            )
        result = self.driver.wrap(backward or (lambda: None), optimizer)()
        position = self.driver.position(optimizer)
        self._synced.add(position)
        for parameter in optimizer.param_groups[0]["params"] if self._directs and not backward else ():
            if parameter.grad is not None:
                self._note(position, parameter)
        return result

    def _after_sync(self, method: Callable[[Optimizer], None], optimizer: Optimizer) -> None:
        self.sync_gradients(optimizer)
        method(optimizer)

    def _step(self, step: Callable[..., Any], optimizer: Optimizer, *args: Any, **options: Any) -> Any:
        if self._in_step or not self.follows(optimizer):
            return step(optimizer, *args, **options)
        self._before_update(optimizer)
        try:
            result = step(optimizer, *args, **options)
        finally:
            self._end_update(optimizer)
        self._after_update(optimizer)
        return result

    def _before_update(self, optimizer: Optimizer) -> None:
        if self.driver.scaler is None and not self._has_stepped and _is_called_by_scaler():
            raise RefusalError("attach(scaler=None): a GradScaler skips steps on some ranks only; pass it as scaler")
        position = self.driver.position(optimizer)
        gradient, version = self._newest.get(position, (None, 0))
        is_changed = gradient is not None and gradient._version != version and not self._may_clip_first
        if is_changed and (position in self._synced) == self._directs:
            when = "before" if self._directs else "after"  # the sync of such a plan makes steps of the gradients
            raise RefusalError(f"attach: this plan needs gradients to be clipped or scaled {when} run.sync_gradients()")
        self.sync_gradients(optimizer)
        self._in_step = self._has_stepped = True
        if self._collectives is not None:
            self._collectives.before_optimizer()

    def _end_update(self, optimizer: Optimizer) -> None:
        position = self.driver.position(optimizer)
        self._in_step = False
        self._newest.pop(position, None)
        self._synced.discard(position)

    def _after_update(self, optimizer: Optimizer) -> None:
        if self._collectives is not None:
            self._collectives.after_optimizer()
        self.driver.writes.stepped()
        if not self.driver.is_clock(optimizer):
            return
        self._begun, self._unseen = False, 0
        if self._collectives is not None and self._collectives.after_step():
            self._collectives = None  # one warning is enough
        self._after_step()

    # ------------------------------------------------------------------ other optimizers

    def follows(self, optimizer: Optimizer) -> bool:
        """Return whether an optimizer belongs to the run. A new one with the parameters of an attached one takes its place."""
        if optimizer in self.optimizers:
            return True
        if not self._is_other(optimizer):
            return False
        trained = self._trained_by(optimizer)
        for position, attached in enumerate(self.optimizers):
            if trained and trained == self._trained_by(attached):
                self._replace_optimizer(position, optimizer)
                self._unpatch[position]()
                self._unpatch[position] = patch(optimizer, step=self._replaced_step(optimizer))
                return True
        return False

    def _is_other(self, optimizer: Optimizer) -> bool:
        """Return whether an optimizer neither belongs to another run, nor wraps one of this run."""
        wraps = any(part is attached for part in vars(optimizer).values() for attached in self.optimizers)
        return not (wraps or hasattr(optimizer.step, "attached"))

    def _trained_by(self, optimizer: Optimizer) -> set[int]:
        return {id(parameter) for parameter in parameters_of(optimizer) if parameter.requires_grad}

    def _before_any_step(self, optimizer: Optimizer, args: tuple[Any, ...], options: dict[str, Any]) -> Any:
        """Begin a step that has not passed the replaced method, such as the first of a new optimizer."""
        if self._in_step:
            if optimizer in self._hooked:
                self._hooked.append(optimizer)
            return None
        if not self.follows(optimizer):
            self._count_unseen(optimizer)
            return None
        closure = args[1] if len(args) > 1 else options.get("closure")
        if closure is not None:
            args, options = args[:1], options | {"closure": self._with_sync(closure, optimizer)}
        self._before_update(optimizer)
        self._hooked.append(optimizer)
        return args, options

    def _after_any_step(self, optimizer: Optimizer, *_: Any) -> None:
        if optimizer not in self._hooked:
            return
        self._hooked.pop()
        if not self._hooked:
            self._end_update(optimizer)
            self._after_update(optimizer)

    def _count_unseen(self, optimizer: Optimizer) -> None:
        of_model = set(map(id, self.driver.module.parameters()))
        if self._is_other(optimizer) and not of_model.isdisjoint(self._trained_by(optimizer)):
            self._unseen += 1
        if self._unseen >= UNSEEN_STEPS:
            self._unseen = 0
            raise RefusalError(
                f"attach: a new {type(optimizer).__name__} trains other parameters of the model than the attached optimizer, "
                "which no longer steps, so nothing is exchanged; call run.finish(), then attach the new optimizer"
            )


def _not_compiled(function: Callable[..., Any]) -> Any:
    return torch.compiler.disable(lambda *args: function(*args))  # type: ignore[no-untyped-call]


def _is_called_by_scaler() -> bool:
    callers = (frame.f_locals.get("self") for frame, _ in traceback.walk_stack(None) if frame.f_code.co_name == "step")
    return any(isinstance(caller, torch.amp.GradScaler) and caller.is_enabled() for caller in callers)

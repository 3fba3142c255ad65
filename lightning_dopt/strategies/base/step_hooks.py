"""Finds the steps of code that knows nothing of plans, by replacing methods of its optimizers and its loss scaler."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from types import MethodType
from typing import Any

from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from lightning_dopt._utils.patch import patch
from lightning_dopt.strategies.base.driver import LoopDriver, not_compiled


class StepHooks:
    """Calls its subclass around each ``optimizer.step()``, and around each ``scaler.step()``, which may skip the former.

    A hook on all optimizers of the process finds the steps of those that the driver does not know.

    Args:
        driver: Runs the plan.
    """

    def __init__(self, driver: LoopDriver) -> None:
        self.driver = driver
        self._in_step = False
        self._open_calls: list[Optimizer] = []
        """The open calls of ``step`` that only the global hooks see. They nest if a subclass calls ``super().step()``."""
        self._hooks = ExitStack()
        self._unpatch = [patch(each, step=self._replaced_step(each)) for each in self.optimizers]
        self._hooks.callback(self._restore_steps)
        scaler = driver.scaler
        if scaler is not None:
            unscale = partial(self._sync_and_unscale, scaler.unscale_)
            self._hooks.callback(patch(scaler, step=partial(self._step, scaler.step), unscale_=unscale))
        self._hooks.enter_context(register_optimizer_step_pre_hook(not_compiled(self._before_any_step)))
        self._hooks.enter_context(register_optimizer_step_post_hook(not_compiled(self._after_any_step)))

    @property
    def optimizers(self) -> list[Optimizer]:
        """The optimizers of the run."""
        return self.driver.index.optimizers

    def follows(self, optimizer: Optimizer) -> bool:
        """Return whether an optimizer belongs to the run."""
        return optimizer in self.optimizers

    def sync_gradients(self, optimizer: Optimizer) -> Any:
        """Synchronize the gradients of an optimizer, unless that has happened in this step."""
        raise NotImplementedError

    def _with_sync(self, closure: Callable[[], Any], optimizer: Optimizer) -> Callable[[], Any]:
        """Return a closure that also synchronizes the gradients that it computes."""
        raise NotImplementedError

    def _before_update(self, optimizer: Optimizer) -> None:
        """Prepare the step of an optimizer of the run."""
        raise NotImplementedError

    def _end_update(self, optimizer: Optimizer) -> None:
        """Forget that step, also after an error."""
        raise NotImplementedError

    def _after_update(self, optimizer: Optimizer) -> None:
        """Count that step."""
        raise NotImplementedError

    def _before_other_step(self, optimizer: Optimizer) -> None:
        """Note the step of an optimizer that does not belong to the run."""
        raise NotImplementedError

    # ------------------------------------------------------------------ the optimizers of the run

    def _restore_steps(self) -> None:
        for unpatch in self._unpatch:
            unpatch()

    def _replaced_step(self, optimizer: Optimizer) -> MethodType:
        original: Any = optimizer.step

        def step(_: Optimizer, closure: Any = None, **options: Any) -> Any:
            if closure is not None:
                options["closure"] = self._with_sync(closure, optimizer)
            return self._step(lambda _: original(**options), optimizer)

        # A scheduler marks the method that it has wrapped, and warns if its mark is gone.
        vars(step).update(getattr(original, "__dict__", {}), attached=True)
        # A scheduler that is created later needs a bound method.
        return MethodType(step, optimizer)

    def _sync_and_unscale(self, unscale: Callable[[Optimizer], None], optimizer: Optimizer) -> None:
        # The scaler looks for overflows while it unscales, and must see the gradients that the optimizer will use.
        self.driver.uncompiled(self.sync_gradients, optimizer)
        unscale(optimizer)

    def _step(self, step: Callable[..., Any], optimizer: Optimizer, *args: Any, **options: Any) -> Any:
        """Call the ``step`` of an optimizer or a scaler. A scaler calls the optimizer's itself, which is no second step."""
        if self._in_step or not self.follows(optimizer):
            return step(optimizer, *args, **options)
        self.driver.uncompiled(self._before_update, optimizer)
        self._in_step = True
        try:
            result = step(optimizer, *args, **options)
        finally:
            self._in_step = False
            self.driver.uncompiled(self._end_update, optimizer)
        self.driver.uncompiled(self._after_update, optimizer)
        return result

    # ------------------------------------------------------------------ all optimizers

    def _before_any_step(self, optimizer: Optimizer, args: tuple[Any, ...], options: dict[str, Any]) -> Any:
        """Begin a step that has not passed the replaced method, such as the first of a new optimizer."""
        if self._in_step:
            if optimizer in self._open_calls:
                self._open_calls.append(optimizer)
            return None
        if not self.follows(optimizer):
            self._before_other_step(optimizer)
            return None
        # The first of the arguments is the optimizer itself.
        closure = args[1] if len(args) > 1 else options.get("closure")
        if closure is not None:
            args = args[:1]
            options = options | {"closure": self._with_sync(closure, optimizer)}
        self._before_update(optimizer)
        self._in_step = True
        self._open_calls.append(optimizer)
        return args, options

    def _after_any_step(self, optimizer: Optimizer, *_: Any) -> None:
        if optimizer not in self._open_calls:
            return
        self._open_calls.pop()
        if not self._open_calls:
            self._in_step = False
            self._end_update(optimizer)
            self._after_update(optimizer)

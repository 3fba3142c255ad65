"""The inner optimizers, for corrections that use their options or take steps in their place."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial, wraps
from types import MethodType
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from lightning_dopt._utils.patch import ignore, patch
from lightning_dopt.corrections.base import BoundCorrection
from lightning_dopt.errors import RefusalError


@dataclass(frozen=True)
class Shards:
    """The sharded parameters of which an engine has this rank's shards.

    Attributes:
        whole: The parameters that the optimizers hold, by name.
        norm: Returns the L2 norm of a vector that is sharded like them, for the norm of this rank's shard. Collective.
    """

    whole: Mapping[str, Tensor]
    norm: Callable[[Tensor], Tensor]


class InnerOptimizers:
    """Knows the inner optimizer of each parameter, and steps parameters along the directions of corrections.

    Args:
        optimizers: The optimizers; none, if no correction needs them.
        parameters: The trainable parameters by name.
    """

    def __init__(self, optimizers: Sequence[Optimizer], parameters: Mapping[str, Tensor]) -> None:
        self.optimizers = list(optimizers)
        self.parameters = parameters
        self._names = {id(p): name for name, p in parameters.items()}
        # Indices of groups, not the groups themselves: restoring an optimizer replaces them.
        self._places: dict[str, tuple[Optimizer, int]] = {}
        for optimizer in optimizers:
            for k, group in enumerate(optimizer.param_groups):
                for name in self._names_in(group):
                    self._places[name] = (optimizer, k)
        self._corrections: Sequence[BoundCorrection] = ()
        self._hidden: list[tuple[Mapping[str, Any], list[Tensor], list[Tensor]]] = []
        self._hooks = ExitStack()

    def _names_in(self, group: Mapping[str, Any]) -> list[str]:
        return [self._names[id(p)] for p in group["params"] if id(p) in self._names]

    def of(self, name: str) -> tuple[Optimizer, Mapping[str, Any]]:
        """The optimizer of a parameter, and the group with its options.

        Raises:
            ValueError: no optimizer has the parameter.
        """
        if name not in self._places:
            raise RefusalError(
                f"no optimizer has {name!r}: freeze it, or, without Lightning, give Engine(optimizers=...)"
            )
        optimizer, k = self._places[name]
        return optimizer, optimizer.param_groups[k]

    def without_rate(self) -> set[str]:
        """Return the names of the parameters with a learning rate of zero."""
        names: set[str] = set()
        for optimizer in self.optimizers:
            for group in optimizer.param_groups:
                if _is_zero(group.get("lr")):
                    names.update(self._names_in(group))
        return names

    def follow(self, corrections: Sequence[BoundCorrection]) -> None:
        """From now on, step the parameters in :attr:`BoundCorrection.directions` by ``x <- (1 - lr weight_decay) x - lr d``.

        ``d`` is stored in ``grad``. It is hidden during the optimizer's step, so the optimizer skips these parameters.
        The user's hooks see it before and after the step.

        Raises:
            ValueError: there are no optimizers.
        """
        if not self.optimizers:
            raise RefusalError(
                "Engine(optimizers=()): the plan takes steps in place of the inner optimizer; give Engine(optimizers=[...])"
            )
        self._corrections = corrections
        for optimizer in self.optimizers:
            self._hooks.enter_context(before_update(optimizer, self._hide))
            self._hooks.enter_context(optimizer.register_step_post_hook(self._after))

    def _hide(self, optimizer: Optimizer) -> None:
        directed = {name for correction in self._corrections for name in correction.directions}
        for group in optimizer.param_groups:
            chosen = [p for p in group["params"] if p.grad is not None and self._names.get(id(p)) in directed]
            if chosen:
                self._hidden.append((group, chosen, [p.grad for p in chosen]))
            for p in chosen:
                # Optimizers skip a parameter without a gradient.
                p.grad = None

    @torch.no_grad()
    def _after(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Take the steps, and show the directions again."""
        for group, parameters, directions in self._hidden:
            lr = float(group["lr"])
            decay = group.get("weight_decay", 0.0)
            if decay:
                torch._foreach_mul_(parameters, 1.0 - lr * decay)
            torch._foreach_add_(parameters, directions, alpha=lr if group.get("maximize") else -lr)
            for p, direction in zip(parameters, directions, strict=True):
                p.grad = direction
        self._hidden = []

    def close(self) -> None:
        """Remove the hooks from the optimizers."""
        self._hooks.close()


def before_update(
    optimizer: Optimizer, function: Callable[[Optimizer], None], after_all_hooks: bool = False
) -> RemovableHandle:
    """Call a function when ``step`` begins or, if it has a closure that computes the gradients, after that.

    A compiled optimizer does not trace it. With ``after_all_hooks``, a step without a closure gets an empty one, which runs
    also after the hooks that are registered later.
    """

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def closure_and_function(closure: Callable[[], Any], optimizer: Optimizer) -> Any:
        loss = closure()
        function(optimizer)
        return loss

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def hook(
        optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        if closure is None and not after_all_hooks:
            function(optimizer)
            return None
        extended = partial(closure_and_function, ignore if closure is None else closure, optimizer)
        if len(args) > 1:
            return (args[0], extended, *args[2:]), kwargs
        return args, kwargs | {"closure": extended}

    return optimizer.register_step_pre_hook(hook)


def after_update(optimizer: Optimizer, hook: Callable[..., None]) -> RemovableHandle:
    """Register a hook for the end of ``step`` that precedes all others."""
    handle = optimizer.register_step_post_hook(hook)
    handle.hooks_dict_ref().move_to_end(handle.id, last=False)  # type: ignore[union-attr]
    return handle


class AroundStep:
    """Runs a function in place of the ``step`` of an optimizer. A wrapper often calls no hooks, or calls them too early.

    Loops and schedulers replace ``step`` too, and hand on its attributes. A later engine so finds this object below theirs.
    """

    def __init__(self, optimizer: Optimizer) -> None:
        self.function: Callable[..., Any] | None = None
        """Gets the original method and its arguments."""
        self._optimizer = optimizer
        original = optimizer.step

        @wraps(original)
        def step(_: Optimizer, *args: Any, **options: Any) -> Any:
            return original(*args, **options) if self.function is None else self.function(original, *args, **options)

        vars(step)["around"] = self
        self._method = MethodType(step, optimizer)
        self._undo = patch(optimizer, step=self._method)

    @classmethod
    def of(cls, optimizer: Optimizer) -> AroundStep:
        """Return the one object of an optimizer."""
        return getattr(optimizer.step, "around", None) or cls(optimizer)

    def close(self) -> None:
        """Restore the method, unless that would also remove a later replacement."""
        self.function = None
        if self._optimizer.step is self._method:
            self._undo()


def has_plain_step(optimizer: Optimizer) -> bool:
    """Return whether ``step`` is torch's, which clips nothing, and moves nothing before its closure or after its hooks."""
    return type(optimizer).step.__module__.startswith("torch.")


def has_hooks(optimizer: Optimizer) -> bool:
    """Return whether an optimizer takes hooks. One that never calls the constructor of ``Optimizer`` does not."""
    try:
        optimizer.register_step_pre_hook(ignore).remove()
    except AttributeError:
        return False
    return True


def _is_zero(rate: Tensor | float | None) -> bool:
    # Reading a learning rate on an accelerator would wait for it, so such a rate counts as not zero.
    if isinstance(rate, Tensor) and not rate.is_cpu:
        return False
    return bool(rate == 0)


def state_tensor(optimizer: Optimizer, parameters: Mapping[str, Tensor], name: str, key: str) -> Tensor:
    """Return the optimizer's state ``key`` of the parameter ``name``.

    Raises:
        ValueError: it has no such state; the error lists those that it has.
    """
    found = optimizer.state.get(parameters[name], {}).get(key)
    if not isinstance(found, Tensor):
        known = sorted({k for s in optimizer.state.values() for k, v in s.items() if isinstance(v, Tensor) and v.dim()})
        raise RefusalError(f"OptimizerState(key={key!r}): {type(optimizer).__name__} keeps {known} for {name!r}")
    return found

"""Calls of submodules at moments when ``fully_shard`` has not gathered their weights."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import Tensor, nn

from lightning_dopt.strategies.sharded.guards import NOT_WHOLE, ShardError, wait_or_refuse
from lightning_dopt.strategies.sharded.runtime import _private

_ATTRIBUTE = "_lightning_dopt_calls"


class Calls:
    """Gathers the weights of a submodule that is called outside of its unit's forward, or refuses the call.

    Outside of a step, the weights are gathered for the call if all ranks make it. With manual optimization, a training step is
    several forward passes of the module: each backward pass ends one, and the next call of a submodule begins another.
    """

    def __init__(self, module: nn.Module) -> None:
        self.module = module
        self.in_step = False
        self.by_hand = False
        """Whether a training step with manual optimization is running."""
        self._gathered: list[tuple[nn.Module, Any]] = []
        for unit in _private.shard_modules(module):
            group = _private.group_of(unit)
            for owner in dict.fromkeys(owner for owner, _, _ in _private.places_of(group)) if group else ():
                owner.register_forward_pre_hook(self._before(unit, group))
                owner.register_forward_hook(self._after, always_call=True)  # also after an error

    @classmethod
    def of(cls, module: nn.Module) -> Calls:
        """Return the instance that belongs to a module; several Trainers may use it."""
        if _ATTRIBUTE not in vars(module):
            vars(module)[_ATTRIBUTE] = cls(module)
        return vars(module)[_ATTRIBUTE]

    def _before(self, unit: Any, group: Any) -> Callable[[nn.Module, Any], None]:
        def hook(owner: nn.Module, args: Any) -> None:
            if any(hasattr(parameter, "to_local") for parameter in owner._parameters.values()):
                self._gather(owner, unit, group)
            if self.by_hand:
                _private.follow_requires_grad(group, owner)  # as toggle_optimizer has set it

        return hook

    def _gather(self, owner: nn.Module, unit: Any, group: Any) -> None:
        if self.by_hand and unit is self.module:
            _private.begin_forward(unit)
            return
        if self.in_step:
            raise ShardError(NOT_WHOLE)
        wait_or_refuse("a call of a submodule", _private.process_groups_of(group)[0])
        _private.prepare(self.module)
        unit.unshard()
        self._gathered.append((owner, unit))

    def _after(self, owner: nn.Module, args: Any, output: Any) -> None:
        if self._gathered and self._gathered[-1][0] is owner:
            self._gathered.pop()[1].reshard()

    def end_forward(self, loss: Tensor | None = None) -> None:
        """With manual optimization, end the module's forward pass, so that the backward pass of ``loss`` reduces gradients."""
        if self.by_hand:
            _private.end_forward(self.module, loss)

    def free(self) -> None:
        """Free all gathered weights. The optimizers' parameters are registered again, and no stale copy is used."""
        self.end_forward()
        _private.reshard(self.module)

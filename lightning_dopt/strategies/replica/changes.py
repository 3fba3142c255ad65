"""Detect changes of a module by the user's code: weights loaded before the first step, frozen or replaced layers."""

from __future__ import annotations

from collections.abc import Callable

from torch import nn

from lightning_dopt.engine.equal import digests
from lightning_dopt.lightning import rank_zero_info
from lightning_dopt.strategies.base.checks import refuse_unequal_names
from lightning_dopt.strategies.base.driver import PlanDriver


class Changes:
    """Detects changes of the module on this rank since its engine was created, and moves the plan to a new engine.

    Args:
        module: The module.
        reconnect: Replaces the driver's engine by one for the parameters that are trainable now, and calls :meth:`reset`.
    """

    def __init__(self, module: nn.Module, reconnect: Callable[[], None]) -> None:
        self.module = module
        self._reconnect = reconnect
        self.reset()

    def reset(self) -> None:
        """Compare with the present module from now on."""
        self._trainable = _trainable(self.module)
        self._hashes = self._present_hashes()

    def _present_hashes(self) -> list[int]:
        return digests([*self.module.parameters(), *self.module.buffers()])

    @property
    def anything_changed(self) -> bool:
        """Whether a weight or buffer has another value, or other parameters are trainable."""
        return self.trainable_changed or self._present_hashes() != self._hashes

    @property
    def trainable_changed(self) -> bool:
        """Whether other parameters are trainable."""
        return _trainable(self.module) != self._trainable

    def follow_trainable(self, driver: PlanDriver) -> None:
        """Continue the plan with the parameters that are trainable now. Collective.

        Raises:
            ValueError: ranks train different parameters.
        """
        trainable = [name for name, p in self.module.named_parameters() if p.requires_grad]
        refuse_unequal_names(trainable)
        old = driver.engine
        # This waits for messages in flight, which the new engine would not know.
        old.run(old.restart())
        old_ids = {name: id(p) for name, p in old.parameters.items()}

        self._reconnect()
        engine = driver.engine
        added = [name for name, p in engine.parameters.items() if old_ids.get(name) != id(p)]
        engine.load_schedules(old.schedules())
        engine.run(engine.restart())
        # Each rank may have initialized new layers with other random numbers.
        engine.run(engine.average(added))

        change = "some are no longer trained"
        if added:
            change = f"{len(added)} parameters are new, such as {added[0]!r}"
        rank_zero_info(f"step {engine.step}: the plan follows {len(trainable)} parameters from now on; {change}")


def _trainable(module: nn.Module) -> list[int]:
    """The trainable parameters, by identity. ``named_parameters`` takes ten times as long, and this is asked before every batch."""
    found = [id(p) for p in module._parameters.values() if p is not None and p.requires_grad]
    for child in module._modules.values():
        if child is not None:
            found += _trainable(child)
    return found

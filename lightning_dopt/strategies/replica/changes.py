"""Detect changes of a module by the user's code: weights loaded before the first step, frozen or replaced layers."""

from __future__ import annotations

from collections.abc import Callable

from torch import nn

from lightning_dopt.engine.equal import digests
from lightning_dopt.strategies.base.driver import PlanDriver


class Changes:
    """Detects changes of the module on this rank since its engine was created, and moves the plan to a new engine.

    Args:
        driver: Has the module and its engine.
        reconnect: Replaces the driver's engine by one for the parameters that are trainable now, and calls :meth:`reset`.
    """

    def __init__(self, driver: PlanDriver, reconnect: Callable[[], None]) -> None:
        self._driver = driver
        self.module = driver.module
        self._reconnect = reconnect
        self.reset()

    def reset(self) -> None:
        """Compare with the present module from now on."""
        self._trainable = _trainable(self.module, self._driver.toggled)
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
        return (
            _trainable(self.module, self._driver.toggled) != self._trainable or self._driver.unstepped.has_new_optimizer
        )

    @property
    def trained_changed(self) -> bool:
        """Whether that is so, or this rank has seen that other weights are stepped. Other ranks may not have."""
        return self.trainable_changed or self._driver.unstepped.wants_decision()

    def follow(self) -> bool:
        """Continue the plan with the parameters that are trained now, and return whether these are others. Collective."""
        self._trainable = _trainable(self.module, self._driver.toggled)
        with self._driver.untoggled():
            return self._driver.follow_trained(self._reconnect)


def _trainable(module: nn.Module, toggled: set[int]) -> list[int]:
    """The trainable parameters, by identity. ``named_parameters`` takes ten times as long, and this is asked before every batch."""
    found = [id(p) for p in module._parameters.values() if p is not None and (p.requires_grad or id(p) in toggled)]
    for child in module._modules.values():
        if child is not None:
            found += _trainable(child, toggled)
    return found

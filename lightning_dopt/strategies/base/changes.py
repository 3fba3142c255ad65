"""Detect changes of a module by the user's code: weights loaded before the first step, frozen or replaced layers."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager

from lightning_dopt.engine.equal import digests
from lightning_dopt.strategies.base.driver import LoopDriver
from lightning_dopt.strategies.base.freezing import Freezing


class Changes:
    """Detects changes of the module on this rank since its engine was created, and moves the plan to a new engine.

    Args:
        driver: Has the module and its engine.
        reconnect: Replaces the driver's engine by one for the parameters that are trainable now, and calls :meth:`reset`.
        freezing: Knows which weights count as trainable.
    """

    def __init__(self, driver: LoopDriver, reconnect: Callable[[], None], freezing: Freezing) -> None:
        self._freezing = freezing
        self._driver = driver
        self.module = driver.module
        self._reconnect = reconnect
        self.reset()

    def reset(self) -> None:
        """Compare with the present module from now on."""
        self._trainable = self._freezing.trainable()
        self._hashes = self._present_hashes()
        self._trained_places = [k for k, weight in enumerate(self.module.parameters()) if weight.requires_grad]

    def _present_hashes(self) -> list[int]:
        return digests(self._driver.loop.loadable_tensors())

    def values_changed(self, only_trained: bool) -> bool:
        """Return whether a weight or buffer has another value, or only whether a weight that was trainable has."""
        hashes = self._present_hashes()
        if only_trained and len(hashes) == len(self._hashes):
            return any(hashes[k] != self._hashes[k] for k in self._trained_places)
        return hashes != self._hashes

    @property
    def trainable_changed(self) -> bool:
        """Whether other parameters are trainable."""
        return self._freezing.trainable() != self._trainable or self._driver.unstepped.has_new_optimizer

    @property
    def has_new_layers(self) -> bool:
        """Whether weights are trainable that the plan has never had. All ranks must add those in the same step."""
        trainable = self._freezing.trainable()
        has_new = trainable != self._trainable and not self._freezing.has_had(
            set(trainable).difference(self._trainable)
        )
        return has_new or self._driver.unstepped.has_new_optimizer

    @property
    def has_frozen(self) -> bool:
        """Whether a weight of the plan has been frozen."""
        return bool(self._freezing.find_frozen())

    @property
    def trained_changed(self) -> bool:
        """Whether that is so, or this rank has seen that other weights are stepped. Other ranks may not have."""
        return self.trainable_changed or self._driver.unstepped.wants_decision()

    def follow(self) -> bool:
        """Continue the plan with the parameters that are trained now, and return whether these are others. Collective."""
        self._freezing.agree()
        self._trainable = self._freezing.trainable()
        with self._freezing.as_planned():
            return self._driver.follow_trained(self._reconnect)

    @contextmanager
    def as_saved(self, left_out: Collection[str], trained: Collection[str]) -> Iterator[None]:
        """Within the block, the engine has the weights that it had when a checkpoint was saved.

        Hooks may freeze or unfreeze layers again. The plan follows what is trainable at the first step.
        """
        if self._driver.resume_leaving_out(left_out):
            self._reconnect()
        switched = self._driver.switched_since(trained)
        with ExitStack() as stack:
            for weight in switched:
                stack.callback(weight.requires_grad_, weight.requires_grad)
                weight.requires_grad_(not weight.requires_grad)
            if switched:
                self._reconnect()
            yield

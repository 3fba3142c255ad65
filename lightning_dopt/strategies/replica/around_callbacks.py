"""Hooks of a strategy before and after those of all callbacks; Lightning itself calls a strategy last."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from typing_extensions import override

from lightning_dopt.lightning import Callback, is_overridden
from lightning_dopt.strategies.replica.batch_norm import BatchNormGroup

if TYPE_CHECKING:
    from lightning_dopt.strategies.replica.strategy import ReplicaStrategy


class BeforeCallbacks(Callback):
    """The first callback of a fit, so that weights which callbacks swap in for validation replace those of the strategy.

    Args:
        strategy: Strategy of this fit.
    """

    # Lightning skips hooks that are not callable, which saves 5 us each.
    on_train_batch_start: Any = None
    on_before_zero_grad: Any = None
    on_before_backward: Any = None
    on_before_optimizer_step: Any = None

    def __init__(self, strategy: ReplicaStrategy) -> None:
        self.strategy = strategy
        module = strategy.fit.driver.module
        self._may_skip = module.automatic_optimization and is_overridden("optimizer_step", module)
        if strategy.fit.driver.idle:
            self.on_after_backward = None  # type: ignore[assignment,method-assign]

    @override
    def on_after_backward(self, trainer: Any, pl_module: Any) -> None:
        """Synchronize gradients, so that hooks see their mean, as with DDP."""
        self.strategy.fit.runner.after_backward()

    @property
    @override
    def on_train_batch_end(self) -> Any:
        """Count a skipped step, and log the communication of the batch; ``None`` after batches that need neither."""
        driver = self.strategy.fit.driver
        return self._end_batch if self._may_skip or driver.meter.due(driver.engine) else None

    def _end_batch(self, trainer: Any, pl_module: Any, *_: Any) -> None:
        if self._may_skip:
            self.strategy.fit.runner.count_skipped_step()
        replica = self.strategy.fit.replica
        replica.driver.meter.log_if_due(replica.engine, replica.mean.distance)

    @override
    def on_validation_start(self, trainer: Any, pl_module: Any) -> None:
        """Swap in the mean model."""
        self.strategy.before_validation()
        trainer.callbacks.append(AfterCallbacks(self.strategy))

    @override
    def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
        """Check that all ranks are at the end of the epoch."""
        self.strategy.fit.end_epoch()


class AfterCallbacks(Callback):
    """The last callback at the start of a validation, and at the end of training.

    It is there only then, because each callback costs time in every batch.

    Args:
        strategy: Strategy of this fit.
    """

    def __init__(self, strategy: ReplicaStrategy) -> None:
        self.strategy = strategy

    @override
    def on_validation_epoch_start(self, trainer: Any, pl_module: Any) -> None:
        """Average what callbacks have swapped in. Log the distance now, so that it is reduced with the module's values."""
        trainer.callbacks.remove(self)
        if self.strategy.fitting:
            self.strategy.fit.replica.mean.renew()
            self.strategy.fit.log_distance()

    @override
    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        """Average what callbacks have left in the module."""
        self.strategy.after_training_callbacks()


def remove_callbacks(trainer: Any) -> None:
    """Remove the callbacks that the strategy has added to a Trainer."""
    ours = (BeforeCallbacks, AfterCallbacks, BatchNormGroup)
    trainer.callbacks[:] = [c for c in trainer.callbacks if not isinstance(c, ours)]

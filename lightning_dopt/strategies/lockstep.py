"""Checks of the strategy for callbacks that need the whole model on each rank, or steps that all ranks take together."""

from __future__ import annotations

from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import DDPStrategy, SingleDeviceStrategy, Trainer
from lightning_dopt.strategies.base.strategy import BaseStrategy
from lightning_dopt.strategies.link import require_fixed_ranks
from lightning_dopt.strategies.replica import ReplicaStrategy


def check_one_loss(owner: str, trainer: Trainer, refused: tuple[type, ...] = ()) -> None:
    """Check that each rank has the whole model and one loss for it.

    Raises:
        ValueError: the strategy divides the model or the loss, or is of a ``refused`` class.
    """
    strategy = trainer.strategy
    whole = isinstance(strategy, DDPStrategy) or trainer.world_size == 1
    if not whole or getattr(strategy, "divides_loss", False) or isinstance(strategy, refused):
        raise RefusalError(f"{owner}: needs one loss and the whole model on each rank, not {type(strategy).__name__}")


def check_lockstep(owner: str, trainer: Trainer) -> None:
    """Check that all ranks have whole models and ordinary steps in common, and may share what gradients show.

    Raises:
        ValueError: another kind of strategy, or private training.
    """
    require_fixed_ranks(owner, trainer, "changes whole models on all ranks at once")
    strategy = trainer.strategy
    plain = isinstance(strategy, (DDPStrategy, SingleDeviceStrategy)) and not isinstance(strategy, BaseStrategy)
    replicas = (
        isinstance(strategy, ReplicaStrategy)
        and not (strategy.steps_alone or strategy.divides_loss or strategy.tolerant)
        and not strategy.divides_samples
    )
    if not (plain or replicas):
        raise RefusalError(
            f"{owner}: changes whole models on all ranks at once, which this {type(strategy).__name__} does not allow; use 'ddp' "
            "or a ReplicaStrategy that waits for all ranks"
        )
    if any(getattr(callback, "is_private", False) for callback in trainer.callbacks):  # type: ignore[attr-defined]
        raise RefusalError(f"{owner}: reads gradients without clipping and noise; remove it or DifferentialPrivacy")

"""Read from a Trainer how far its run is: the last step, the losses, and the bytes sent."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from typing import Any

from torch import Tensor

from lightning_dopt._utils.units import BYTES, fitting
from lightning_dopt.callbacks import _private
from lightning_dopt.comm.ledger import Ledger, all_reduce_bytes
from lightning_dopt.engine import Engine
from lightning_dopt.lightning import DDPStrategy, Timer
from lightning_dopt.strategies.base import BaseStrategy
from lightning_dopt.strategies.replica import ReplicaStrategy

_VALIDATION = re.compile(r"(?<![a-z])(val(?!ue)|eval|dev(?![a-z]))")


def engine_of(trainer: Any, owner: str = "This callback") -> Engine:
    """Return the engine of the running fit.

    Raises:
        ValueError: the strategy has none.
    """
    strategy = trainer.strategy
    if not isinstance(strategy, ReplicaStrategy) or strategy.engine is None:
        raise ValueError(f"{owner}: needs a ReplicaStrategy, not {type(strategy).__name__}")
    return strategy.engine


def ledger_of(trainer: Any) -> Ledger | None:
    """Return the counts of what this rank has sent; ``None`` under Lightning's own strategies, which count nothing."""
    return trainer.strategy.ledger if isinstance(trainer.strategy, BaseStrategy) else None


def last_step(trainer: Any) -> int | None:
    """Return the ``global_step`` at which training will end; ``None`` if that is not known."""
    limits = [trainer.max_steps] if trainer.max_steps > 0 else []
    batches, epochs = trainer.num_training_batches, trainer.max_epochs or -1
    if epochs > 0 and 0 < batches < math.inf:
        if trainer.lightning_module.automatic_optimization:
            limits.append(math.ceil(batches / trainer.accumulate_grad_batches) * epochs)
        elif done := trainer.fit_loop.epoch_loop.batch_progress.total.processed:  # any number of steps in a batch
            limits.append(round(trainer.global_step / done * batches * epochs))
    return min(limits, default=0) or None


def seconds_allowed(trainer: Any) -> float | None:
    """Return the seconds that ``max_time`` still allows; ``None`` without it."""
    left = [timer.time_remaining() for timer in trainer.callbacks if isinstance(timer, Timer)]
    return min((max(0.0, seconds) for seconds in left if seconds is not None), default=None)


def loss_name(metrics: Mapping[str, Any], validation: bool) -> str | None:
    """Return the shortest name with ``loss`` among the metrics of training, or of validation."""
    names = [name for name in metrics if "loss" in name.lower() and not name.endswith("_epoch")]
    return min((name for name in names if bool(_VALIDATION.search(name.lower())) == validation), key=len, default=None)


def scalar(value: Any) -> float | None:
    """Return a number, or a tensor with one element, as a float; ``None`` for anything else."""
    is_number = isinstance(value, int | float) or (isinstance(value, Tensor) and value.numel() == 1)
    return float(value) if is_number else None


class Traffic:
    """The bytes that a rank has sent: counted by the strategies of this package, and estimated for Lightning's DDP."""

    def __init__(self, trainer: Any) -> None:
        strategy = trainer.strategy
        self._per_step = 0
        if type(strategy) is DDPStrategy and not _private.has_comm_hook(strategy):
            gradients = sum(p.nbytes for p in trainer.lightning_module.parameters() if p.requires_grad)
            self._per_step = all_reduce_bytes(gradients, trainer.world_size)

    def text(self, trainer: Any) -> str:
        """Return the bytes so far, such as ``13.2 MB``, or ``~582 MB`` for an estimate; empty if they are not known."""
        ledger = ledger_of(trainer)
        if ledger is None and not self._per_step:
            return ""
        sent = self._per_step * trainer.global_step if ledger is None else ledger.total
        return "~" * (ledger is None) + fitting(BYTES, sent).written(sent)

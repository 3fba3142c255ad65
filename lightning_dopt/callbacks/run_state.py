"""Read from a Trainer how far its run is: the last step, and the bytes sent."""

from __future__ import annotations

import math
from typing import Any

from lightning_dopt.callbacks import _private
from lightning_dopt.comm.ledger import Ledger, all_reduce_bytes
from lightning_dopt.engine import Engine
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import DDPStrategy, Timer
from lightning_dopt.strategies.base import BaseStrategy
from lightning_dopt.strategies.link import LinkRounds, has_other_machines, link_of
from lightning_dopt.strategies.replica import ReplicaStrategy
from lightning_dopt.strategies.sequence_parallel.strategy import SequenceParallelStrategy
from lightning_dopt_command.units import BYTES, fitting


def engine_of(trainer: Any, owner: str = "This callback") -> Engine:
    """Return the engine that sends over the link in the running fit.

    Raises:
        ValueError: the strategy has none.
    """
    link = link_of(trainer)
    if link is None or link.engine is None:
        raise RefusalError(f"{owner}: needs a ReplicaStrategy, not {type(trainer.strategy).__name__}")
    return link.engine


def ledger_of(trainer: Any) -> Ledger | None:
    """Return the counts of what this rank has sent; ``None`` under Lightning's own strategies, which count nothing."""
    return trainer.strategy.ledger if isinstance(trainer.strategy, BaseStrategy) else None


def last_step(trainer: Any, link: LinkRounds | None = None) -> int | None:
    """Return the ``global_step`` at which training will end, if that is known. After a fit, pass the ``link`` that it had."""
    link = link or link_of(trainer)
    if link is not None and link.last_step is not None:
        return link.last_step
    limits = [trainer.max_steps] if trainer.max_steps > 0 else []
    batches, epochs = trainer.num_training_batches, trainer.max_epochs or -1
    if epochs > 0 and 0 < batches < math.inf:
        if trainer.lightning_module.automatic_optimization:
            planned = math.ceil(batches / trainer.accumulate_grad_batches) * epochs
            limits.append(max(planned, trainer.global_step))  # SWA raises the accumulation in its last epoch
        elif done := trainer.fit_loop.epoch_loop.batch_progress.total.processed:  # any number of steps in a batch
            limits.append(round(trainer.global_step / done * batches * epochs))
    return min(limits, default=0) or None


def seconds_allowed(trainer: Any) -> float | None:
    """Return the seconds that ``max_time`` still allows; ``None`` without it."""
    left = [timer.time_remaining() for timer in trainer.callbacks if isinstance(timer, Timer)]
    return min((max(0.0, seconds) for seconds in left if seconds is not None), default=None)


def has_whole_model(trainer: Any) -> bool:
    """Return whether each rank is known to train all of the model on batches of its own, as under DDP."""
    strategy = trainer.strategy
    if trainer.world_size == 1 or type(strategy) is DDPStrategy:
        return True
    return isinstance(strategy, ReplicaStrategy) and not isinstance(strategy, SequenceParallelStrategy)


class Traffic:
    """The bytes that a rank has sent: counted by the strategies of this package, and estimated for Lightning's DDP.

    In a hosted run or at a bucket they are the bytes that have left the machine since this process has joined.
    """

    def __init__(self, trainer: Any) -> None:
        strategy = trainer.strategy
        self._link = link_of(trainer) if has_other_machines(trainer) else None
        self._is_ddp = type(strategy) is DDPStrategy and not _private.has_comm_hook(strategy)
        self._ddp_per_step = 0
        # With several optimizers, a step has only some of the gradients.
        if self._is_ddp or (has_whole_model(trainer) and len(trainer.optimizers) == 1):
            gradients = sum(p.nbytes for p in trainer.lightning_module.parameters() if p.requires_grad)
            self._ddp_per_step = all_reduce_bytes(gradients, trainer.world_size)

    def counts(self, trainer: Any) -> tuple[int | None, int | None]:
        """Return the bytes that were counted, and those that DDP would have sent; ``None`` for unknown ones."""
        if self._link is not None:
            reporter = self._link.reporter
            if reporter is None:
                return None, None
            return reporter.counts.sent, reporter.counts.ddp_sent
        ledger = ledger_of(trainer)
        if ledger is None:
            return None, None
        if not self._ddp_per_step:
            return ledger.total, None
        return ledger.total, self._ddp_per_step * trainer.global_step

    def text(self, trainer: Any) -> str:
        """Return the bytes so far, such as ``13.2 MB``, or ``~582 MB`` for an estimate; empty if there are none."""
        if self._is_ddp and self._ddp_per_step:
            return f"~{_written(self._ddp_per_step * trainer.global_step)}"
        sent, _ = self.counts(trainer)
        return _written(sent) if sent else ""

    def summary(self, trainer: Any) -> str:
        """Return :meth:`text` with the sender, and with the bytes of DDP."""
        text = self.text(trainer)
        if not text:
            return ""
        if self._link is None or self._link.reporter is None:
            text += f" by rank {trainer.global_rank}"
        elif self._link.reporter.first_step:
            text += f" by this machine since step {self._link.reporter.first_step}"
        else:
            text += " by this machine"
        _, ddp = self.counts(trainer)
        if ddp:
            text += f"; DDP would have sent {_written(ddp)}"
        return text


def _written(nbytes: int) -> str:
    return fitting(BYTES, nbytes).written(nbytes)

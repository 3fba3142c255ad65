"""CommHealth: name slow ranks, slow links and hanging ranks while the run continues."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt.callbacks.health_report import HealthReport
from lightning_dopt.engine import Engine
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import Callback, LightningModule, Trainer, rank_zero_info, rank_zero_warn
from lightning_dopt.strategies.link import has_other_machines, require_fixed_ranks
from lightning_dopt.strategies.replica import ReplicaStrategy
from lightning_dopt.strategies.replica.batch_times import SharedTimes


class CommHealth(Callback):
    """Finds out what slows the run down: a rank that computes or loads data longer than the others, or a link.

    .. code-block:: python

        Trainer(strategy="gossip", callbacks=[CommHealth(hang_timeout=120)])

    Each rank measures how long it computes, loads data and waits, and with gossip how long it waits for each neighbor. Once per
    window, at a step at which all ranks synchronize anyway, they exchange these numbers in one small message, and continue
    without waiting for it.

    Warns once, in one line, when a rank or link has been clearly slower than the others for ``patience`` windows. Prints one line
    when ranks have waited for another one for ``hang_timeout`` seconds. Logs ``health/late_s``, ``health/late_rank`` and
    ``health/network_s``. Rank 0 prints a table after training.

    Args:
        window: Batches over which times are measured, at least.
        slow_ratio: Fraction of a step's time that a rank or link must cost to be called slow.
        patience: Consecutive windows until a slow rank or link is reported.
        hang_timeout: Seconds without progress until the missing rank is named.

    Raises:
        ValueError: an option out of range; when ``fit`` starts, a strategy with ranks that take different steps, or
            ``on_lost_peer="continue"``.

    Source: C4D, arXiv 2406.04594.
    """

    def __init__(
        self, window: int = 50, slow_ratio: float = 0.2, patience: int = 3, hang_timeout: float = 60.0
    ) -> None:
        self.window = check_int("CommHealth", "window", window, 1)
        self.slow_ratio = check_float("CommHealth", "slow_ratio", slow_ratio, 0.0, open_low=True)
        self.patience = check_int("CommHealth", "patience", patience, 1)
        self.hang_timeout = check_float("CommHealth", "hang_timeout", hang_timeout, 0.0, open_low=True)
        self.report = HealthReport(self.slow_ratio, self.patience)
        """The findings of the current fit; on rank 0."""
        self._times: SharedTimes | None = None

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Refuse strategies with ranks that take different steps."""
        if stage != "fit":
            return
        if trainer.world_size == 1:
            require_fixed_ranks("CommHealth", trainer, "compares the times of all ranks", "use `dopt status` instead")
        elif has_other_machines(trainer):
            rank_zero_warn("CommHealth: compares only the devices of this machine; `dopt status` compares the machines")
        strategy = trainer.strategy
        if not isinstance(strategy, ReplicaStrategy) or strategy.steps_alone or strategy.tolerant:
            raise RefusalError(
                "CommHealth: needs a ReplicaStrategy with on_lost_peer='end' and ranks that take the same steps, "
                f"not {type(strategy).__name__}"
            )

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Start to measure."""
        engine, strategy = _engine(trainer), trainer.strategy
        assert isinstance(strategy, ReplicaStrategy)
        strategy.report_hangs(self.hang_timeout)
        self.report = HealthReport(self.slow_ratio, self.patience)
        self._times = SharedTimes(engine.world.ledger, self.window)

    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, *_: Any) -> None:
        """Exchange times, if a window is complete and all ranks synchronize at this step."""
        assert self._times is not None
        self._judge(trainer, self._times.begin_batch(_engine(trainer)))

    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, *_: Any) -> None:
        """Measure the batch, and log the last window where Lightning writes logs."""
        assert self._times is not None
        self._times.end_batch()
        every = max(1, getattr(trainer, "log_every_n_steps", 1))
        if self.report.metrics and _engine(trainer).step % every == 0:
            pl_module.log_dict(self.report.metrics)

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Leave validation out."""
        if self._times is not None:
            self._times.pause()

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Print the table."""
        assert self._times is not None
        self._judge(trainer, self._times.receive())
        if text := self.report.table():
            rank_zero_info(text)

    def _judge(self, trainer: Trainer, rows: Tensor | None) -> None:
        """Report what is slow in the last window."""
        if rows is not None and trainer.is_global_zero:
            for slow in self.report.add(rows):
                rank_zero_warn(f"step {_engine(trainer).step}: {slow}")


def _engine(trainer: Any) -> Engine:
    """Return the engine among the ranks of the Trainer, which in a hosted run are those of one machine."""
    engine: Engine = trainer.strategy.engine
    return engine

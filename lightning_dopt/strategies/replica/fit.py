"""The objects of a ``ReplicaStrategy`` that live for one fit."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING

from lightning_dopt.strategies.base import log_rows
from lightning_dopt.strategies.base.agreement import Ranks
from lightning_dopt.strategies.base.driver import PlanDriver
from lightning_dopt.strategies.base.time_limits import TimeLimits
from lightning_dopt.strategies.base.user_collectives import UserCollectives, has_own_steps
from lightning_dopt.strategies.replica.around_callbacks import BeforeCallbacks, remove_callbacks
from lightning_dopt.strategies.replica.batch_norm import BatchNormGroup, within_replicas
from lightning_dopt.strategies.replica.logged_values import LoggedValues
from lightning_dopt.strategies.replica.pacer import Pacer
from lightning_dopt.strategies.replica.rhythm import Rhythm
from lightning_dopt.strategies.replica.steps import StepRunner

if TYPE_CHECKING:
    from lightning_dopt.strategies.replica.strategy import ReplicaStrategy


class Fit:
    """A :class:`~lightning_dopt.strategies.base.replica.Replica`, with what only Lightning's Trainer needs around it.

    Args:
        strategy: Has the options.
        driver: Runs the plan.
        rhythm: Under manual optimization, the history of the counting optimizer.
    """

    def __init__(self, strategy: ReplicaStrategy, driver: PlanDriver, rhythm: Rhythm | None) -> None:
        self._strategy = strategy
        self._driver = driver
        self.device = strategy.root_device
        self.rhythm = rhythm
        self.pacer = None if strategy.pace is None else Pacer(strategy.pace, driver.engine)
        self.logged: LoggedValues | None = None
        self.time_limits: TimeLimits | None = None
        """Spares most broadcasts of rank 0's clock, unless every step synchronizes."""
        self._batch_norm: BatchNormGroup | None = None
        self.replica = strategy._replica_class(
            driver, _ranks_of(strategy), strategy.evaluate, self._follow_engine, strategy._follows_any_step
        )
        self.runner = self._make_runner()

    def _make_runner(self) -> StepRunner:
        strategy = self._strategy
        return StepRunner(
            self.replica,
            self._driver,
            UserCollectives(strategy.plan, strategy.world_size, strategy.machines.size),
            rhythm=self.rhythm,
            pacer=self.pacer,
            measure_every=strategy.measure_every,
            follows_any_step=strategy._follows_any_step,
        )

    def _follow_engine(self) -> None:
        if self.pacer is not None:
            self.pacer.follow(self.replica.engine)
        self.renew_runner()
        self._strategy._follow_engine()

    def renew_runner(self) -> None:
        """Follow an engine that is new or has loaded a state."""
        self.runner.close()
        self.runner = self._make_runner()

    def join_trainer(self) -> None:
        """Take over the Trainer's logged values, and add the callbacks. Call it once the plan is known to suit the Trainer."""
        strategy = self._strategy
        trainer = self._driver.trainer
        # Differential privacy decides for each logged value whether it may leave its rank.
        is_private = any(getattr(callback, "is_private", False) for callback in trainer.callbacks)
        may_lag = strategy.pace or strategy.leave_out or strategy.steps_alone or strategy._joins_hosted_runs
        if strategy.in_step and not (may_lag or is_private):
            self.logged = LoggedValues(trainer, strategy.sync_dist == "logged", self._reducing_metrics)
            self.logged.shares_epochs = self.syncs_while_training
            self.time_limits = TimeLimits() if has_own_steps(strategy.plan) else None
        trainer.callbacks.insert(0, BeforeCallbacks(strategy, self))
        self._batch_norm = within_replicas(strategy)
        if self._batch_norm is not None:
            trainer.callbacks.insert(0, self._batch_norm)

    @property
    def syncs_while_training(self) -> bool:
        """Whether the plan has a sync before the end."""
        return any(not sync.when.at_end for sync in self._strategy.plan)

    @contextmanager
    def _reducing_metrics(self, where: str) -> Iterator[None]:
        with self._strategy._name_failed_rank(where), self.runner.collectives.uncounted():
            yield

    def after_batches(self) -> None:
        """Ask rank 0's clock after the next batch, since a validation or the end of an epoch may take any time."""
        if self.time_limits is not None:
            self.time_limits.forget()

    def log_distance(self) -> None:
        """Log the distance between replicas when validation began, and the bytes sent until then. Collective."""
        module = self._driver.module
        ledger = self._strategy.ledger
        distance = self.replica.mean.distance
        log_rows.note(module, self._driver.meter.numbers(self._driver.engine))
        if distance is not None:
            log_rows.log(module, {"consensus/distance": distance}, sync_dist=True)
        log_rows.log(module, {"comm/bytes": ledger.bytes, "comm/total_bytes": ledger.total}, sync_dist=True)

    @property
    def remarks(self) -> str:
        """Sentences for the last line of the fit, each with a space before it."""
        return self.replica.mean.remark + ("" if self.logged is None else self.logged.remark)

    def close(self) -> None:
        """Leave the Trainer and the module as they were. The replica's state stays, for checkpoints that are saved later."""
        self.runner.close()
        if self._batch_norm is not None:
            self._batch_norm.close()
        remove_callbacks(self._driver.trainer)
        if self.logged is not None:
            self.logged.close()
        self.replica.close()


def _ranks_of(strategy: ReplicaStrategy) -> Ranks:
    def on_any(value: bool) -> bool:
        return value if strategy.world_size == 1 else strategy.reduce_boolean_decision(value, all=False)

    return Ranks(
        size=strategy.world_size,
        flags=strategy._flags,
        watch=strategy._watch,
        in_step=strategy.in_step,
        may_miss_some=strategy.may_miss_ranks,
        is_interrupted=lambda: strategy.interrupted,
        is_stopping=lambda: strategy._signal is not None and (strategy._signal.agreed or strategy._signal.saving),
        on_any=on_any,
        share_start=partial(strategy._share_start, strategy._trainer.lightning_module),
    )

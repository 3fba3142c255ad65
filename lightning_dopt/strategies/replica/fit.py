"""The objects of a ``ReplicaStrategy`` that live for one fit."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING

from lightning_dopt.errors import RefusalError
from lightning_dopt.strategies.base import log_rows
from lightning_dopt.strategies.base.agreement import Ranks
from lightning_dopt.strategies.base.checks import check_late_steps
from lightning_dopt.strategies.base.driver import PlanDriver
from lightning_dopt.strategies.base.places import Place
from lightning_dopt.strategies.base.time_limits import TimeLimits
from lightning_dopt.strategies.base.user_collectives import UserCollectives, has_own_steps
from lightning_dopt.strategies.replica.around_callbacks import BeforeCallbacks, remove_callbacks
from lightning_dopt.strategies.replica.batch_norm import BatchNormGroup, within_replicas
from lightning_dopt.strategies.replica.logged_values import LoggedValues
from lightning_dopt.strategies.replica.pacer import Pacer, check_module
from lightning_dopt.strategies.replica.steps import StepRunner

if TYPE_CHECKING:
    from lightning_dopt.strategies.replica.strategy import ReplicaStrategy


class Fit:
    """A :class:`~lightning_dopt.strategies.base.replica.Replica`, with what only Lightning's Trainer needs around it.

    Args:
        strategy: Has the options, and a module with its optimizers.
    """

    def __init__(self, strategy: ReplicaStrategy) -> None:
        self._strategy = strategy
        self._checkpoints = strategy._checkpoints
        self.device = strategy.root_device
        module = strategy._trainer.lightning_module
        if strategy.pace is not None:
            check_module(strategy.pace, module)
        self.driver = driver = _driver_of(strategy)
        is_manual = strategy._follows_any_step and not module.automatic_optimization
        self.step_history = self._checkpoints.restored_step_history() if is_manual else None
        """Under manual optimization, the history of the counting optimizer."""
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
            self.driver,
            UserCollectives(strategy.plan, strategy.world_size, strategy.machines.size),
            step_history=self.step_history,
            pacer=self.pacer,
            measure_every=strategy.measure_every,
            follows_any_step=strategy._follows_any_step,
        )

    def _follow_engine(self) -> None:
        if self.pacer is not None:
            self.pacer.follow(self.replica.engine)
        self._renew_runner()
        self._strategy._follow_engine()

    def _renew_runner(self) -> None:
        self.runner.close()
        self.runner = self._make_runner()

    def start(self) -> None:
        """Restore the plan's state, refuse what does not suit the plan, and join the Trainer's hooks."""
        if self._strategy.leave_out:
            check_late_steps(self._strategy.leave_out, self.driver.module, self.driver.trainer)
        is_resumed = self._checkpoints.restored
        # This may restore the plan that the run began with, so the check comes after it.
        self._checkpoints.begin()
        if is_resumed:
            self._renew_runner()
        self.driver.check()
        self._join_trainer()

    def _join_trainer(self) -> None:
        strategy = self._strategy
        trainer = self.driver.trainer
        # Differential privacy decides for each logged value whether it may leave its rank.
        is_private = any(getattr(callback, "is_private", False) for callback in trainer.callbacks)
        may_lag = strategy.pace or strategy.leave_out or strategy.steps_alone or strategy._joins_hosted_runs
        if strategy.in_step and not (may_lag or is_private):
            self.logged = LoggedValues(trainer, strategy.sync_dist == "logged", self._reducing_metrics)
            self.logged.shares_epochs = self.syncs_while_training
            self.time_limits = TimeLimits() if has_own_steps(strategy.plan) else None
        trainer.callbacks.insert(0, BeforeCallbacks(strategy))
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

    def follow_module(self) -> None:
        """Follow layers and optimizers that hooks have changed, where that cannot wait for the next agreement."""
        if not self.driver.has_other_optimizers:
            self.replica.follow_layers()
            return
        if self.driver.engine.corrections or not self._strategy._follows_any_step:
            raise RefusalError(
                f"{self._strategy._name_in_notices}: this method cannot follow a new optimizer during a fit; return all "
                "optimizers from configure_optimizers, or train each phase in a fit of its own"
            )
        self.replica.follow_optimizers()
        self.driver.check()

    def skips_step(self) -> bool:
        """Begin a step, and return whether this rank is too slow to take it."""
        if self.pacer is None:
            return False
        self.pacer.begin()
        return not self.pacer.takes_part

    def begin_validation(self) -> None:
        """Swap the mean model in, unless each rank validates its own weights. Collective."""
        if self._strategy.evaluate != "local":
            self.replica.agree(Place.VALIDATION)
            self.replica.mean.show(validates=True)
        self.after_batches()

    def pause(self) -> None:
        """Keep a validation from counting as a part of training."""
        self.driver.unstepped.before_validation()
        if self.pacer is not None:
            self.pacer.rest()

    def end_validation(self) -> None:
        """Swap the replica's own weights back in. Collective."""
        if self.replica.mean.shown:
            self.replica.mean.share_assigned()
            self.replica.hide()

    def end_epoch(self) -> None:
        """Check that all ranks are at the end of the epoch. Collective."""
        if self.syncs_while_training:
            self.replica.agree(Place.EPOCH)
        self.after_batches()

    def after_batches(self) -> None:
        """Ask rank 0's clock after the next batch, since a validation or the end of an epoch may take any time."""
        if self.time_limits is not None:
            self.time_limits.forget()

    def log_distance(self) -> None:
        """Log the distance between replicas when validation began, and the bytes sent until then. Collective."""
        module = self.driver.module
        ledger = self._strategy.ledger
        distance = self.replica.mean.distance
        log_rows.note(module, self.driver.meter.numbers(self.driver.engine))
        if distance is not None:
            log_rows.log(module, {"consensus/distance": distance}, sync_dist=True)
        log_rows.log(module, {"comm/bytes": ledger.bytes, "comm/total_bytes": ledger.total}, sync_dist=True)

    def end(self) -> None:
        """Complete the plan, and compute the final model, unless that has happened. Collective."""
        self._checkpoints.hide()
        if self._strategy.interrupted or self._checkpoints.ended:
            return
        replica = self.replica
        replica.agree(Place.END)
        # This comes first, because completing the plan changes the state from which training can be resumed.
        self._checkpoints.end()
        replica.complete()
        # The mean needs the memory of the gradients.
        for parameter in replica.engine.parameters.values():
            parameter.grad = None
        if self._strategy.evaluate == "local":
            # The module keeps its own weights, but main files still get the mean.
            self._checkpoints.keep_mean()
        else:
            self._strategy._unite_optimizers()
            replica.mean.leave(replica.engine.keeps_validated)

    @property
    def remarks(self) -> str:
        """Sentences for the last line of the fit, each with a space before it."""
        return self.replica.mean.remark + ("" if self.logged is None else self.logged.remark)

    def close(self) -> None:
        """Leave the Trainer and the module as they were. The replica's state stays, for checkpoints that are saved later."""
        self.runner.close()
        if self._batch_norm is not None:
            self._batch_norm.close()
        remove_callbacks(self.driver.trainer)
        if self.logged is not None:
            self.logged.close()
        # They hold process groups, and the threads of those must end before Python does.
        self.logged = self._batch_norm = None
        self.replica.close()


def _driver_of(strategy: ReplicaStrategy) -> PlanDriver:
    # Leaving weights out needs ranks that can agree to take them back.
    may_leave_out = strategy._on_write == "agree" and strategy._steps_by_backward
    return PlanDriver(
        strategy._trainer,
        strategy._make_engine,
        strategy.clock_index,
        strategy.link_step_seconds,
        on_write=strategy._on_write,
        plan=strategy.plan if may_leave_out else None,
    )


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

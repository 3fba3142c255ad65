"""Base of strategies with ranks that train at their own speed and exchange weights in the background."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

from torch.optim import Optimizer
from typing_extensions import override

from lightning_dopt.checkpoints._private_loops import validation_due
from lightning_dopt.checkpoints.copies import copied
from lightning_dopt.comm.ledger import Ledger
from lightning_dopt.comm.world import SyncError
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import FlatTensors
from lightning_dopt.lightning import TrainerFn
from lightning_dopt.plan import Plan
from lightning_dopt.strategies.asynchronous.runtime import AsyncGossip, AsyncLocal
from lightning_dopt.strategies.base.written import OnWrite, WrittenWeights
from lightning_dopt.strategies.replica import ReplicaStrategy
from lightning_dopt.strategies.replica.checkpoints import ReplicaCheckpoints, State

Exchange = AsyncGossip | AsyncLocal
"""Exchanges weights between ranks in the background of training."""


class AsyncStrategy(ReplicaStrategy):
    """Trains one replica per process; an :data:`Exchange` changes the weights between optimizer steps.

    Between validations and checkpoints no rank waits for another one's step. At these, and at the end of training, all ranks
    synchronize: they complete pending exchanges, then validate the mean model or save every replica. A resumed run starts
    from this state. It repeats the uninterrupted run bit by bit only if ranks wait for each other, as with a hub and a rule that
    waits for all.

    Args:
        evaluate: See :class:`ReplicaStrategy`, as for all that follow.
        measure_every: See :class:`ReplicaStrategy`; all ranks synchronize for each measurement.
        timeout: See :class:`ReplicaStrategy`.
        process_group_backend: See :class:`ReplicaStrategy`; the exchange always goes over gloo.
        start_method: See :class:`ReplicaStrategy`.
        **options: Lightning's own, such as ``checkpoint_io``.
    """

    _takes_within = False
    _follows_any_step = False
    steps_alone = True

    def __init__(self, **options: Any) -> None:
        super().__init__(plan=Plan(), buffers="local", **options)
        self.exchange: Exchange | None = None
        self._checkpoints: AsyncCheckpoints = AsyncCheckpoints(self)

    _validates = False
    """Whether this rank waits for the others before validation."""

    @property
    @override
    def in_step(self) -> bool:
        """False: ranks take different numbers of steps."""
        return False

    @property
    @override
    def _on_write(self) -> OnWrite:
        return "note"

    @property
    def _writes(self) -> WrittenWeights:
        return self.replica.driver.writes

    @override
    def _trains_alone(self) -> bool:
        return self.exchange is not None and self.exchange.running

    @override
    def _follow_engine(self) -> None:
        if self.exchange is not None:  # it has the old tensors
            assert self.engine is not None
            assert self.world is not None
            self.exchange.close()
            self.exchange = self.make_exchange(self.engine.flat, self.world.ledger)

    @abstractmethod
    def make_exchange(self, flat: FlatTensors, ledger: Ledger) -> Exchange:
        """Create the exchange for a fit. Collective."""

    @override
    def setup(self, trainer: Any) -> None:
        """Create the exchange. The engine has an empty plan, and only computes the mean of the replicas."""
        super().setup(trainer)
        if trainer.state.fn != TrainerFn.FITTING:
            return
        assert self.engine is not None
        assert self.world is not None
        self.exchange = self.make_exchange(self.engine.flat, self.world.ledger)
        self._checkpoints.restore_exchange()

    @override
    def optimizer_step(self, optimizer: Optimizer, closure: Callable[[], Any], model: Any = None, **kwargs: Any) -> Any:
        """Step an optimizer, then exchange as far as it is due."""
        self._begun_fit()
        assert self.exchange is not None
        if not self.exchange.running:
            self._switch(self.exchange.start)
        out = super().optimizer_step(optimizer, closure, model, **kwargs)
        assert self.driver is not None
        if self.driver.is_clock(optimizer):
            self.follow_writes(in_step=True)
            result = self.exchange.local_step()
            if result is not False:  # a hub's worker within a phase keeps its weights
                self._writes.synced()
            self.after_local_step(result)
        return out

    def _switch(self, start_or_stop: Callable[[], None]) -> None:
        """Start or stop the exchange, which changes the weights."""
        self.replica.look_for_writes()
        self.follow_writes(in_step=False)
        try:
            start_or_stop()
        except SyncError as error:
            # The exchange sees only a closed connection, while the watch knows whose it was.
            if missing := self._diagnose("exchange", self._step):
                raise SyncError(f"{error}; missing: {missing}") from error.__cause__
            raise
        self._writes.synced()

    @abstractmethod
    def follow_writes(self, in_step: bool) -> None:
        """Act on weights that the user's code has written, before a local step of the exchange, or its start or stop."""

    def after_local_step(self, result: object) -> None:
        """Called after each step with the result of the exchange's ``local_step``."""

    def settle(self) -> None:
        """Complete pending exchanges, and leave the newest weights in the module until the next step. Collective.

        Raises:
            ValueError: other parameters are trainable than when training began.
        """
        if self.exchange is not None and self.exchange.running and not self.interrupted:
            self._switch(self.exchange.stop)
            while self._saves_with_others():
                self._switch(self.exchange.start)
                self._switch(self.exchange.stop)
        # After the exchange has stopped, so that every rank raises this error and none that of a lost connection.
        if self.fitting and self.replica.has_begun and self.replica.changes.trainable_changed:
            raise RefusalError(
                f"{type(self).__name__}: other parameters are trainable now than when training began, which ranks without a common "
                "step cannot follow; freeze and unfreeze layers with DiLoCoStrategy or GossipStrategy"
            )

    def _saves_with_others(self) -> bool:
        """Save on this rank, too, if another one saves because of SLURM's warning. Returns whether it did, to synchronize again."""
        signal = self._signal
        if signal is None or self.world_size == 1:
            return False
        if not self.reduce_boolean_decision(signal.saving, all=False) or signal.saving:
            return False
        with validation_due(self._trainer) if self._validates else nullcontext():
            signal.requeue()
        return True

    @override
    def before_validation(self) -> None:
        if self.exchange is not None and not self.replica.has_begun and not self._trainer.sanity_checking:
            self.replica.begin()  # a resumed run may start with validation, other ranks with steps
            self._switch(self.exchange.start)
        self._validates = True
        self.settle()
        self._validates = False
        super().before_validation()

    @override
    def lightning_module_state_dict(self) -> dict[str, Any]:
        self.settle()
        return super().lightning_module_state_dict()

    @override
    def finish_training(self) -> None:
        self.settle()
        super().finish_training()

    @override
    def on_exception(self, exception: BaseException) -> None:
        """Also stop the exchange."""
        super().on_exception(exception)
        if self.exchange is not None:
            self.exchange.abort()

    @override
    def teardown(self) -> None:
        if self.exchange is not None:
            self.exchange.close()
        self.exchange = None
        super().teardown()


class AsyncCheckpoints(ReplicaCheckpoints):
    """Replica files that also hold the state of the exchange.

    Args:
        strategy: The strategy.
    """

    strategy: AsyncStrategy
    survives_fit = False

    def __init__(self, strategy: AsyncStrategy) -> None:
        super().__init__(strategy)
        self._exchange: State | None = None

    @override
    def _own_state(self) -> State:
        out = super()._own_state()
        exchange = self.strategy.exchange
        # A failed run has no complete state.
        complete = exchange is not None and not exchange.running and exchange.started
        out["exchange"] = copied(exchange.state_dict()) if exchange is not None and complete else None
        return out

    @override
    def restore_engine(self) -> None:
        """Also keep the exchange's state for :meth:`restore_exchange`."""
        if self._restored is not None:
            self._exchange = self._restored.pop("exchange", None)
        super().restore_engine()
        if self.strategy.exchange is not None:
            self.strategy.settle()
            self.restore_exchange()

    def restore_exchange(self) -> None:
        """Restore the exchange's state that was read, if any.

        Raises:
            ValueError: it was saved with other options.
        """
        state, self._exchange = self._exchange, None
        if state is not None and self.strategy.exchange is not None:
            self.strategy.exchange.load_state_dict(state)

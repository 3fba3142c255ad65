"""BaseStrategy: options, collectives, the agreement to stop, the ledger and checkpoints of every strategy."""

from __future__ import annotations

import inspect
from abc import abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager
from datetime import timedelta
from functools import partial, update_wrapper
from typing import Any, TypeVar

import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer
from typing_extensions import Self, override

from lightning_dopt._utils.checks import check_duration, check_flag
from lightning_dopt._utils.patch import ignore, patched
from lightning_dopt.checkpoints import last
from lightning_dopt.checkpoints.rank_files import RankFiles
from lightning_dopt.checkpoints.rank_store import warns_on_error
from lightning_dopt.comm import direct, groups, hosting, outside, plain, single
from lightning_dopt.comm.contributors import default_store
from lightning_dopt.comm.ledger import Ledger
from lightning_dopt.comm.waits import Waiting
from lightning_dopt.lightning import (
    SIGTERMException,
    TrainerFn,
    TrainerStatus,
    _private,
    _private_logging,
    rank_zero_info,
)
from lightning_dopt.processes import devices, failure, rendezvous
from lightning_dopt.processes.hangs import Hangs
from lightning_dopt.processes.stop_signal import StopSignal, set_status, tell_stop
from lightning_dopt.processes.stop_step import store_of_run
from lightning_dopt.processes.watch import Watch
from lightning_dopt.strategies.base import _private_ddp, ddp_options, step_samples, step_schedulers
from lightning_dopt.strategies.base.checks import refuse_unequal_loaders
from lightning_dopt.strategies.base.driver import PlanDriver
from lightning_dopt.strategies.base.flags import AtSyncs, FlagExchange
from lightning_dopt.strategies.base.gain import Gain
from lightning_dopt.strategies.base.log_rows import LogRows
from lightning_dopt.strategies.base.machines import Machines
from lightning_dopt.strategies.base.options import (
    accept_options_of_ddp,
    check_backend,
    refuse_unknown,
    without_options_of_ddp,
)
from lightning_dopt.strategies.base.pickling import unused_state
from lightning_dopt.strategies.base.time_limits import ValidationClock
from lightning_dopt.strategies.base.weight_copies import State
from lightning_dopt.strategies.base.written import WrittenWeights

T = TypeVar("T")


class BaseStrategy(RankFiles):
    """Base of all strategies. It stands before ``DDPStrategy`` or ``ModelParallelStrategy`` among the base classes.

    Ranks watch each other during a fit, so that a collective that fails raises a :class:`SyncError` with the missing rank in one
    line. A derived class lays the model out in ``setup``. For a fit it then calls :meth:`_new_ledger`, sets :attr:`driver` if a
    plan runs between replicas, and calls :meth:`_handle_signals`.

    Args:
        timeout: How long a rank waits for others before it raises an error; a number means seconds.
        process_group_backend: ``"gloo"``, ``"nccl"``, or others that torch has, also one per device (``"cpu:gloo,cuda:nccl"``);
            ``None`` picks by device.
        log_metrics: Whether loggers, callbacks and the progress bar get the metrics ``comm/*`` and ``consensus/*``.
        **options: The options of Lightning's strategy: ``accelerator``, ``parallel_devices``, ``cluster_environment``,
            ``checkpoint_io`` and ``precision_plugin``, which the Trainer otherwise chooses.

    Raises:
        TypeError: an option that neither the strategy nor its base classes have.
        ValueError: an argument that cannot work.
    """

    steps_alone = False
    """Whether ranks take their optimizer steps independently, so that they share no step number."""
    divides_loss = False
    """Whether a training step is no single loss of the whole network: it runs in stages, or has two levels."""
    divides_samples = False
    """Whether several ranks compute parts of each sample."""
    _joins_hosted_runs = False
    _can_be_single = False
    """Whether one rank takes the group of :mod:`lightning_dopt.comm.single`."""
    driver: PlanDriver | None = None
    """Runs the plan between replicas during a fit; ``None`` without a plan."""
    machines = Machines()
    """Where the ranks of the present fit are."""
    log_metrics = True
    log_rows: LogRows | None = None
    """Adds the metrics of the package to the log while a fit trains."""
    resumed_schedulers: step_schedulers.ResumedSchedulers | None = None
    """Of the present or the last fit; ``None`` at a site, whose schedulers follow the calendar of its run."""
    options_of_ddp: Mapping[str, Any] = {}
    """See :func:`~lightning_dopt.strategies.base.ddp_options.followed`."""
    _remove_ddp_methods: Callable[[], None] | None = None
    __signature__: inspect.Signature | None
    _watch: Watch | None = None
    _signal: StopSignal | None = None
    _gain: Gain | None = None
    tells_bytes = True
    """Whether the last line of a fit has its bytes. ``dopt fit`` has them in a summary of its own."""
    _validation_clock: ValidationClock | None = None
    _of_lightning: Sequence[str] = ()
    _unused: dict[str, Any] | None = None
    """All other attributes, as they were before the first run."""

    def __init__(
        self, *, timeout: timedelta | float, process_group_backend: str | None, log_metrics: bool = True, **options: Any
    ) -> None:
        name = type(self).__name__
        self.timeout = check_duration(name, "timeout", timeout)
        check_backend(name, process_group_backend)
        self.log_metrics = check_flag(name, "log_metrics", log_metrics)
        self._own_states: dict[Optimizer, State] = {}
        """The optimizer states of this replica, where the end of training has replaced them by means."""
        self._flags = FlagExchange(self, self._name_failed_rank)
        self.ledger = Ledger()
        """The bytes that this rank has sent in the present or the last fit."""
        own = set(vars(self))
        super().__init__(timeout=self.timeout, process_group_backend=process_group_backend, **options)  # type: ignore[call-arg]
        self._of_lightning = sorted(vars(self).keys() - own)
        _private.let_choose_checkpoints(RankFiles)

    def __new__(cls, *args: Any, **options: Any) -> Self:
        """Refuse unknown options under the name of the class that the user has called.

        Python itself would name the base class to which a strategy hands its ``**options``.
        """
        of_ddp = ddp_options.followed(options)
        options = without_options_of_ddp(cls, options)
        refuse_unknown(cls, options)
        replacement = cls._replacement(*args, **options)
        if replacement is not None:
            replacement.options_of_ddp = of_ddp
            return replacement
        return super().__new__(cls)

    # If one class defines both methods, jsonargparse and inspect read its options from __new__.
    update_wrapper(__new__, __init__, assigned=("__annotations__",))

    def __init_subclass__(cls, **keywords: Any) -> None:
        """Accept DDP's options. Keep ``inspect`` from showing this class's for a subclass that inherits another ``__init__``."""
        super().__init_subclass__(**keywords)
        cls.__signature__ = None
        if "__init__" not in vars(cls):
            cls.__signature__ = inspect.signature(partial(cls.__init__, None))  # type: ignore[arg-type]
        elif cls.__module__.startswith("lightning_dopt."):
            accept_options_of_ddp(cls)

    @classmethod
    def _replacement(cls, *args: Any, **options: Any) -> Any:
        """Return a strategy of another class that this call creates instead, or ``None``.

        A subclass cannot do this in ``__new__``: jsonargparse would read the options from there, and no longer from ``__init__``.
        """
        return None

    @override
    def __getstate__(self) -> dict[str, Any]:
        """Return the options, the module and its optimizers. The state of a plan is saved in checkpoints only."""
        state = _private.without_processes(super().__getstate__())
        if self._unused is None:
            return state
        return self._unused | {name: state[name] for name in self._of_lightning}

    @override
    def __setstate__(self, state: dict[str, Any]) -> None:
        """Restore the strategy in a process that a launcher has spawned."""
        super().__setstate__(state)
        _private.let_choose_checkpoints(RankFiles)  # a new process lacks the patch that __init__ has made

    @property
    @abstractmethod
    def _step(self) -> int:
        """The optimizer step, for errors."""

    @property
    def _trainer(self) -> Any:
        assert self.lightning_module is not None
        return self.lightning_module.trainer

    @property
    def tolerant(self) -> bool:
        """Whether the run continues without lost ranks, so that Lightning's own communication must, too."""
        return False

    @property
    @override
    def interrupted(self) -> bool:
        """Whether the run has failed, so that other ranks may no longer answer."""
        trainer = getattr(self.lightning_module, "_trainer", None)
        failed = trainer is not None and trainer.state.status == TrainerStatus.INTERRUPTED
        return failed and not self._stopped_together

    @property
    def _stopped_together(self) -> bool:
        """Whether all ranks have agreed to stop after the same step, so that they can still communicate."""
        return self._signal is not None and self._signal.agreed

    # ------------------------------------------------------------------ start

    def set_world_ranks(self) -> None:
        """Refuse devices that cannot communicate. Called when the Trainer is made, before any process starts."""
        devices.refuse_devices(type(self).__name__, self.parallel_devices, can_be_single=self._can_be_single)
        devices.take_gloo_without_nccl(self)
        hosting.current().take_place(self)
        super().set_world_ranks()  # type: ignore[misc]

    def _why_not_relayed(self) -> str:
        """Say why the ranks cannot span the machines of ``dopt host`` and ``dopt join``; nothing if they can."""
        if self.tolerant:
            return "on_lost_peer='continue' has no effect, since all fixed ranks restart if one fails"
        return ""

    @override
    def setup_environment(self) -> None:
        """Create the process groups, and watch the other ranks if this is a fit.

        Raises:
            SyncError: not all processes came within ``timeout``, or they cannot reach each other's ports.
            ValueError: this is a fit under ``dopt host`` or ``dopt join``, and the strategy cannot join their run.
        """
        if self._unused is None and self._of_lightning:
            self._unused = unused_state(self, self._of_lightning)
        hosting.current().enter(self)
        failure.warn_of_stale_addresses()
        self.set_world_ranks()
        if self._can_be_single and self.world_size == 1:
            single.connect(self.timeout)
        needs_gloo = self.root_device.type == "cpu" or getattr(self, "process_group_backend", None) == "gloo"
        with rendezvous.connecting(rendezvous.Place.of_strategy(self), self.timeout, needs_gloo):
            super().setup_environment()
            self._make_groups()
        self.note_folders(self._trainer)
        if self._trainer.state.fn != TrainerFn.FITTING:
            return
        _private.protect_loader_workers()
        if not self._joins_hosted_runs:
            self.resumed_schedulers = step_schedulers.ResumedSchedulers(self._trainer)
        self._own_states = {}
        self._remove_ddp_methods = _private_ddp.offer_methods(self._trainer.lightning_module)
        outside.begin()
        self._start_watch()
        if self.world_size > 1:
            with self._name_failed_rank("comparison of options"):
                self.machines = Machines.of_local_ranks(plain.all_gather(self.local_rank))

    def _start_watch(self) -> None:
        self._watch = Watch(
            default_store(),
            self.global_rank,
            self.world_size,
            tolerant=self.tolerant,
            waiting_step=self._waiting_step,
            waits=self._waiting,
        )
        self._watch.start()
        if self.root_device.type != "cpu" and groups.device_backend() is not None:
            # At the timeout NCCL ends the process without naming a rank, so the report must come earlier.
            self.report_hangs(groups.patience(self.timeout))

    def _make_groups(self) -> None:
        """Create further process groups, unless they exist."""

    def _new_ledger(self) -> Ledger:
        """Start to count the bytes of a fit."""
        self.ledger = Ledger(outside=outside.tally())
        return self.ledger

    @override
    def on_train_start(self) -> None:
        """Refuse unequal numbers of batches, warn of a run that is too short for the plan, and restore random states."""
        super().on_train_start()
        self._compare_loaders()
        self._close_log_rows()  # a tuner starts training several times in one fit
        if self.log_metrics:
            self.log_rows = LogRows(self._trainer)
        validates_by_time = _private_logging.seconds_until_validation(self._trainer) is not None
        if validates_by_time and self.world_size > 1 and self._validation_clock is None:
            self._validation_clock = ValidationClock(self._trainer)
        self._check_requests_to_ddp()
        if self.driver is not None:
            self.driver.refuse_infinite_weights()
        self._start_training()
        self._warn_at_start()
        self._gain = Gain(self.ledger, self._complete_steps, self.tells_bytes)
        self._checkpoints.resume.on_train_start(self._trainer)
        if self.resumed_schedulers is not None:
            self.resumed_schedulers.start()

    def _compare_loaders(self) -> None:
        """Refuse unequal numbers of batches, and tell the samples of a step. Collective, on the default group."""
        own = self._trainer.num_training_batches, step_samples.samples_in_step(self._trainer)
        with self._name_failed_rank("comparison of loaders"):
            batches, samples = zip(*plain.all_gather(own), strict=True)
        refuse_unequal_loaders(list(batches))
        # The ranks of a split model read the same batch.
        if self.distributed_sampler_kwargs["num_replicas"] != self.world_size:
            return
        if line := step_samples.line(samples, None if self._joins_hosted_runs else self.machines.count):
            rank_zero_info(line)

    @override
    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        """Stop if another machine is lost, and look for training that has slipped past the plan."""
        if self._watch is not None:
            self._watch.raise_if_cut_off(self._step)
        if self.driver is not None:
            self.driver.safety_net.before_batch()
        if self.resumed_schedulers is not None:
            self.resumed_schedulers.before_manual_batch()
        # Scripts set these before training, or in each step.
        if batch_idx <= 1 and (self.world_size > 1 or self._joins_hosted_runs):
            shares_buffers = getattr(self, "buffer_policy", None) != "local"
            _private_ddp.refuse_switches(self._trainer.lightning_module, shares_buffers)
        super().on_train_batch_start(batch, batch_idx)

    @property
    def _keeps_ignored_buffers(self) -> bool:
        return False

    def _check_requests_to_ddp(self) -> None:
        has_others = self.world_size > 1 or self._joins_hosted_runs
        if has_others:
            shares_gradients = self.driver is not None and any(self.driver.engine.gradients)
            _private_ddp.check_module(self._trainer.lightning_module, self._keeps_ignored_buffers, shares_gradients)

    @override
    def on_validation_start(self) -> None:
        """Note the step, since a fit ends with the model that was validated last."""
        if (
            self.driver is not None
            and self._trainer.state.fn == TrainerFn.FITTING
            and not self._trainer.sanity_checking
        ):
            self.driver.engine.validated_at = self.driver.engine.step
        super().on_validation_start()

    def _start_training(self) -> None:
        """Follow what checkpoints and the user's hooks have done to the module since ``setup``. Collective."""

    def _warn_at_start(self) -> None:
        if self.driver is not None:
            self.driver.warn()

    # ------------------------------------------------------------------ collectives

    @override
    def barrier(self, *args: Any, **kwargs: Any) -> None:
        """Wait for all ranks, except in a failed run, where some may have ended."""
        if not self.interrupted:
            with self._name_failed_rank(f"barrier {args[0]!r}" if args else "barrier"):
                super().barrier(*args, **kwargs)  # type: ignore[safe-super]

    @override
    def broadcast(self, obj: T, src: int = 0) -> T:
        """Send an object of rank ``src`` to all ranks.

        Raises:
            TypeError: the object is not plain data, see :mod:`lightning_dopt.comm.plain`.
        """
        if not dist.is_initialized():
            return obj
        with self._name_failed_rank("broadcast"):
            return plain.broadcast(obj, src)

    @override
    def gather(self, value: T) -> dict[int, T]:
        """Return plain data of all ranks, by rank. Collective."""
        if not dist.is_initialized():
            return {self.global_rank: value}
        with self._name_failed_rank("agreement on a checkpoint"):
            return dict(enumerate(plain.all_gather(value)))

    @override
    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        """Reduce a tensor over all ranks, by default to the mean, as for ``self.log(..., sync_dist=True)``."""
        if isinstance(tensor, Tensor) and dist.is_initialized():
            self._on_collective()
            if direct.can_reduce(tensor, reduce_op, group):
                with self._name_failed_rank("reduction of a metric"):
                    return direct.reduce_(tensor, reduce_op, group)
            outside.count_all_reduce(tensor.nbytes, group)
        with self._name_failed_rank("reduction of a metric"), outside.waiting():
            # Lightning does not move logged values to the device.
            if devices.must_move_to_device(tensor, self.root_device, group):
                reduced = super().reduce(tensor.to(self.root_device), group, reduce_op)  # type: ignore[safe-super]
                return tensor.copy_(reduced)
            return super().reduce(tensor, group, reduce_op)  # type: ignore[safe-super]

    @override
    def all_gather(self, tensor: Tensor, group: Any = None, sync_grads: bool = False) -> Tensor:
        """Stack the tensors of all ranks, on the device of ``tensor``."""
        if dist.is_initialized():
            self._on_collective()
            outside.count_all_gather(tensor.nbytes, group)
        with self._name_failed_rank("all_gather"), outside.waiting():
            if devices.must_move_to_device(tensor, self.root_device, group):
                return super().all_gather(tensor.to(self.root_device), group, sync_grads).cpu()
            return super().all_gather(tensor, group, sync_grads)

    def _on_collective(self) -> None:
        """Notice a call of :meth:`reduce` or :meth:`all_gather`."""

    # ------------------------------------------------------------------ agreement to stop

    def _handle_signals(self, before_batch: Callable[[], None] = ignore) -> None:
        """Install the signal handlers of a fit. Collective.

        Args:
            before_batch: Runs before each batch, unless the ranks stop there.
        """
        self._signal = StopSignal(self._trainer, before_batch, self._trains_alone)
        if self.world_size == 1 or self.steps_alone:
            return
        assert self._watch is not None
        with self._name_failed_rank("comparison of options"):
            store = store_of_run()
        self._signal.agree(store, self._watch, lambda: self._step, self._lost_ranks if self.tolerant else None)

    def _trains_alone(self) -> bool:
        """Whether ranks take steps of their own now, so that they cannot synchronize before the next one."""
        return False

    def _lost_ranks(self) -> Collection[int]:
        """Return the ranks without which this one continues."""
        return ()

    def _sharing_writes(self, is_due: Callable[[], bool], late: bool) -> Callable[[], None]:
        """Return the call before each batch with which ranks learn of written weights; see :class:`AtSyncs`."""

        def start() -> Callable[[], None]:
            writes = self._watched_writes
            return ignore if writes is None else self._flags.share_writes(writes)

        return AtSyncs(is_due, start, late).before_batch

    def _agree_on_writes(self) -> None:
        """Before the plan is completed, let it follow weights that were written since the last step. Collective."""
        writes = self._watched_writes
        if writes is None:
            return
        writes.compare()
        if self.reduce_boolean_decision(writes.was_written(), all=False):
            writes.restart()

    @property
    def _watched_writes(self) -> WrittenWeights | None:
        """This rank's writes, if the plan sends weights; that is the same on all ranks, whichever part they hold."""
        if self.driver is not None and any(sync.what.slot == "parameters" for sync in self.driver.engine.plan):
            return self.driver.writes
        return None

    # ------------------------------------------------------------------ failure and end

    def _name_failed_rank(self, where: str) -> AbstractContextManager[None]:
        """Within the block, errors of communication outside the plan name the missing rank."""
        return failure.answers(where, self.global_rank, self._step, self._watch)

    def report_hangs(self, after: float) -> None:
        """Print which rank the others wait for, once they have waited ``after`` seconds. Ends with ``fit``."""
        if self._watch is not None and self._watch.store is not None:
            self._watch.on_poll = Hangs(self._watch, self._waiting, after).check

    def _diagnose(self, label: str, step: int) -> str:
        """Say who is missing after communication has failed, or nothing if that is not known."""
        if self._watch is None:
            return ""
        return self._watch.diagnose(label, step)

    def _waiting(self) -> Waiting | None:
        """The message of the plan that this rank or its device waits for."""
        return self.ledger.waits.oldest()

    def _waiting_step(self) -> int | None:
        """The optimizer step of the message that this rank waits for."""
        waiting = self._waiting()
        return waiting.step if waiting is not None else None

    @override
    def on_exception(self, exception: BaseException) -> None:
        """Note the error for other ranks, unless all have agreed to stop. Report a stop by a line and the exit status."""
        _private_ddp.explain(exception, self.lightning_module)
        hosting.current().failed(self, exception)
        agreed_to_stop = self._signal is not None and self._signal.agreed
        if self._watch is not None and not agreed_to_stop:
            self._watch.failed(exception, self._step)
        set_status(exception, self.local_rank)
        super().on_exception(exception)
        if (
            self._signal is not None
            and self.local_rank == 0
            and isinstance(exception, SIGTERMException | KeyboardInterrupt)
        ):
            outcome = self._last_save or "this fit has written no checkpoint"
            tell_stop(self._trainer.global_step, self._signal.askers, outcome)
        if self.log_rows is not None:
            self.log_rows.on_exception()

    def _unite_optimizers(self) -> None:
        """Average the weights that optimizers keep, before the mean of all replicas is left in the module. Collective."""
        if self.driver is not None and self.world_size > 1:
            self._own_states = self.driver.engine.run(self.driver.copies.unite(self.driver.engine))

    @override
    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        """Write a checkpoint. ``"last"`` also finds that of a requeue."""
        if self.resumed_schedulers is not None:
            self.resumed_schedulers.save(checkpoint)
        super().save_checkpoint(checkpoint, filepath, storage_options)
        if self._signal is not None and self._signal.saving:
            # SLURM may end the job as soon as this returns.
            self.store.wait()
            if self.is_global_zero:
                with warns_on_error(f"ckpt_path='last' will not find {filepath}"):
                    last.note_requeue(self._trainer, str(filepath))

    @override
    def load_checkpoint(self, checkpoint_path: Any, **kwargs: Any) -> dict[str, Any]:  # type: ignore[override]
        """Read a checkpoint; with ``weights_only`` it may also hold paths and NumPy's values."""
        with plain.allowed():
            checkpoint = super().load_checkpoint(checkpoint_path, **kwargs)
        if self.resumed_schedulers is not None:
            self.resumed_schedulers.loaded = checkpoint.get(step_schedulers.KEY)
        return checkpoint

    @override
    def optimizer_state(self, optimizer: Optimizer) -> dict[str, Any]:
        """Return the state of an optimizer for a checkpoint: this replica's own, also after training."""
        inner = _private.unwrap_optimizer(optimizer)
        if inner not in self._own_states:
            return super().optimizer_state(optimizer)
        with patched(inner, state=self._own_states[inner]):
            return super().optimizer_state(optimizer)

    @override
    def on_train_end(self) -> None:
        """Log the bytes of the whole run, and tell the user."""
        super().on_train_end()
        # The ranks of a site are one machine. Its launcher tells what has left that.
        has_others = self.world_size > 1 and not self._joins_hosted_runs
        if self._gain is not None and has_others and (line := self._last_line(self._gain)):
            rank_zero_info(line)
        if self.log_rows is not None:
            self.log_rows.end(self.ledger.total)

    def _close_log_rows(self) -> None:
        if self.log_rows is not None:
            self.log_rows.close()
            self.log_rows = None

    @property
    def _complete_steps(self) -> int:
        """The steps of the plan, which are fewer than the Trainer's if there are several optimizers."""
        return int(self._trainer.global_step if self.driver is None else self.driver.engine.step)

    def _last_line(self, gain: Gain) -> str:
        # The stages of a pipeline wait for each other by design, so the least of their shares says nothing of the link.
        return gain.line(self._complete_steps, None if self.divides_loss else self._gather_at_end)

    @property
    def _gather_at_end(self) -> Callable[[Any], dict[int, Any]] | None:
        """:meth:`gather`, if all ranks reach the end of training with the same number of steps."""
        if self.interrupted or self.tolerant or self.steps_alone:
            return None
        return self.gather

    def _end_watch(self) -> None:
        """Stop watching for failed ranks, and restore the signal handlers and Lightning's clock."""
        clock, self._validation_clock = self._validation_clock, None
        if clock is not None:
            clock.close()
        if self._watch is not None:
            self._watch.stop(wait=2.0)
        signal, self._signal = self._signal, None
        if signal is not None:
            signal.undo()

    @override
    def teardown(self) -> None:
        """Release what belongs to this fit, without waiting for other ranks."""
        self._close_log_rows()
        if self.resumed_schedulers is not None:
            self.resumed_schedulers.close()
        remove, self._remove_ddp_methods = self._remove_ddp_methods, None
        if remove is not None:
            remove()
        driver, self.driver = self.driver, None
        if driver is not None:
            driver.close()
        self._checkpoints.resume.teardown()
        self._end_watch()
        super().teardown()

"""The few private names of Lightning and torch that have no public counterpart, each with its reason, in one place.

Checked with Lightning 2.4 to 2.6 and torch 2.4 to 2.14. If a name disappears, a safe default replaces it, and a test fails.
Private names of Lightning's loops are in ``_private_loops``.
"""

from __future__ import annotations

import functools
import inspect
import multiprocessing
import signal
import sys
import weakref
from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager, ExitStack
from copy import copy as shallow_copy
from importlib import import_module
from multiprocessing.process import BaseProcess
from typing import Any

import torch.distributed as dist
from torch import Tensor

from lightning_dopt._utils.patch import patch, patched, wrap
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import (  # type: ignore[attr-defined]
    PACKAGE,
    CheckpointConnector,
    ModelCheckpoint,
    SIGTERMException,
    TrainerFn,
    TrainerStatus,
    fabric,
    pytorch,
)
from lightning_dopt_command.system import workers


def strategy_name(trainer: Any) -> str:
    """Return the name that the Trainer was given or has chosen for its strategy, or else that of its class."""
    given = getattr(trainer._accelerator_connector, "_strategy_flag", None)
    return given if isinstance(given, str) else type(trainer.strategy).__name__


def wrapped_sampler(sampler: Any) -> Any:
    """Return the script's sampler within Lightning's ``DistributedSamplerWrapper``; ``None`` for any other object."""
    if type(sampler).__name__ != "DistributedSamplerWrapper":
        return None
    return getattr(sampler.dataset, "_sampler", None)


def set_backend(strategy: Any, backend: str) -> None:
    """Set ``process_group_backend`` of a ``DDPStrategy`` of Lightning or Fabric, before it connects the ranks."""
    strategy._process_group_backend = backend


def without_processes(state: dict[str, Any]) -> dict[str, Any]:
    """Return the attributes of a strategy with a launcher that has started nothing, since processes cannot be pickled."""
    if not getattr(state.get("_launcher"), "procs", None):
        return state
    launcher = shallow_copy(state["_launcher"])
    launcher.procs = []
    return state | {"_launcher": launcher}


def replace_sigterm(
    trainer: Any, on_signal: Callable[[int, object], None], before_batch: Callable[[], None]
) -> Callable[[], None]:
    """Let ``on_signal`` handle SIGTERM and ``before_batch`` take the place of Lightning's broadcast before every batch.

    Lightning (since 2.5.2) broadcasts a flag on the default group before every batch. That synchronizes ranks that train
    alone, and hides errors. It also broadcasts inside the signal handler, which deadlocks if one rank waits for another when
    the signal arrives. Older versions and single ranks have no broadcast; there ``before_batch`` runs at the same place.
    Call this before Lightning registers its handlers, as in ``Strategy.setup``. Returns a function that undoes the change.
    """
    loop, connector = trainer.fit_loop.epoch_loop, trainer._signal_connector
    undo = ExitStack()

    def advance(usual: Callable[..., None], *args: Any) -> None:
        before_batch()
        usual(*args)

    if trainer.world_size > 1 and hasattr(loop, "_broadcast_sigterm_tensor"):
        undo.callback(patch(loop, _broadcast_sigterm_tensor=_as_function(before_batch)))
    else:
        wrap(undo, loop, "advance", advance)
    if is_started_by_fork_or_spawn(trainer):
        wrap(undo, trainer.fit_loop, "run", functools.partial(_with_exception_hooks, trainer))
    undo.callback(patch(connector, _sigterm_notifier_fn=_as_function(on_signal)))
    return undo.close


def _with_exception_hooks(trainer: Any, run: Callable[[], None]) -> None:
    """Let a forked or spawned rank save after a signal. Lightning calls ``on_exception`` only in the process that waits for it."""
    try:
        run()
    except (SIGTERMException, KeyboardInterrupt) as stop:
        pytorch.trainer.call._interrupt(trainer, stop)
        trainer._teardown()
        # After KeyboardInterrupt the status would be 0, and that process would wait for a result forever.
        sys.exit(getattr(stop, "code", int(trainer.local_rank == 0)))


@functools.cache
def protect_loader_workers() -> None:
    """Start the workers of all data loaders of this process as :mod:`lightning_dopt_command.system.workers` describes.

    A loader may be hidden in any iterable or callback, so this acts where its workers start. torchdata's have the same arguments.
    """
    if sys.platform == "win32":  # it has no signals for a group
        return
    usual = BaseProcess.start

    @functools.wraps(usual)
    def start(process: Any) -> None:
        target: Any = getattr(process, "_target", None)
        names = list(inspect.signature(target).parameters) if getattr(target, "__name__", "") == "_worker_loop" else []
        if "init_fn" not in names[: len(process._args)]:
            usual(process)
            return
        pipe = multiprocessing.Pipe(duplex=False)
        place = names.index("init_fn")
        process._args = list(process._args)
        process._args[place] = functools.partial(workers.initialize, pipe[0], process._args[place])
        with workers.signals_held():
            usual(process)
        # At Python's exit, multiprocessing calls this directly. A cycle would keep the worker's files open.
        process._popen.terminate = functools.partial(workers.terminate, weakref.proxy(process._popen), pipe)

    BaseProcess.start = start  # type: ignore[method-assign,assignment]


def replace_requeue(
    trainer: Any, on_warning: Callable[[int, object], None]
) -> tuple[Callable[[], None], Callable[[], None]]:
    """Let ``on_warning`` take the signal that SLURM sends before the time limit.

    Lightning saves within the signal handler. That may be in the middle of a step, and deadlocks if the signal reaches
    ranks at different steps. Call this before Lightning registers its handlers. Returns Lightning's own handler, to be called on
    all ranks between two batches, and a function that undoes the change.
    """
    connector = trainer._signal_connector
    usual = getattr(connector, "_slurm_sigusr_handler_fn", None)
    if usual is None:
        return lambda: None, lambda: None
    return lambda: usual(signal.SIGUSR1, None), patch(connector, _slurm_sigusr_handler_fn=_as_function(on_warning))


def _as_function(method: Callable[..., None]) -> Callable[..., None]:
    """Hide the object of a method from ``deepcopy`` of the Trainer, which would fail at its threads and process groups."""
    return lambda *args: method(*args)


def forget_handler(trainer: Any, number: int, handler: Any, original: Any) -> None:
    """Let Lightning restore ``original`` for a signal, where it has taken ``handler`` for the one from before the run."""
    noted = getattr(trainer._signal_connector, "_original_handlers", {})
    if noted.get(number) == handler:
        noted[number] = original


def before_train_end(trainer: Any, call: Callable[[], None]) -> Callable[[], None]:
    """Let ``call`` run before the hooks ``on_train_end``, of which Lightning calls the strategy's last.

    Returns a function that undoes the change.
    """
    loop = trainer.fit_loop

    def on_run_end() -> None:
        call()
        type(loop).on_run_end(loop)

    return patch(loop, on_run_end=on_run_end)


def received_sigterm(trainer: Any) -> None:
    """Make Lightning's loops raise ``SIGTERMException`` as soon as their batch is done."""
    trainer._signal_connector.received_sigterm = True


def is_lost_connection(error: BaseException) -> bool:
    """Whether an error of ``torch.distributed`` is a lost connection, not a wrong argument; gloo's are RuntimeErrors."""
    return isinstance(error, dist.DistError) or any(word in str(error) for word in ("gloo", "NCCL", "pair closure"))


def process_groups() -> list[Any]:
    """Return the process groups of this process, which torch does not list in public."""
    return list(dist.distributed_c10d._world.pg_map)


def layer_sync(strategy: Any) -> object | None:
    """The plugin of ``Trainer(sync_batchnorm=True)``, which the Trainer sets on a strategy under a private name."""
    return getattr(strategy, "_layer_sync", None)


def has_gradient_hooks(parameter: Tensor) -> bool:
    """Whether ``register_hook`` was called on a tensor."""
    return bool(getattr(parameter, "_backward_hooks", None))


def unwrap_optimizer(optimizer: Any) -> Any:
    """The torch optimizer inside a ``LightningOptimizer`` (or the optimizer itself)."""
    return getattr(optimizer, "_optimizer", optimizer)


def ranks_of_groups() -> Mapping[Any, Collection[int]]:
    """Return all process groups of this rank, each with its global ranks."""
    return dist.distributed_c10d._world.pg_group_ranks


def count_collectives(group: Any) -> int:
    """Return the number of collectives that this rank has started in a process group; 0 if its backend does not count."""
    try:
        return int(group._get_sequence_number_for_group())
    except (RuntimeError, AttributeError):
        return 0


def is_compiled(module: Any) -> bool:
    """Whether a module was given to the Trainer as the result of ``torch.compile``."""
    return getattr(module, "_compiler_ctx", None) is not None


def uncompile_copy(copy: Any) -> None:
    """Let a copy of a compiled module run as it was written."""
    copy._compiler_ctx = None
    for name in ("forward", "training_step", "validation_step", "test_step", "predict_step"):
        vars(copy).pop(name, None)


def dump_checkpoint(trainer: Any, weights_only: bool = False) -> dict[str, Any]:
    """The checkpoint that ``Trainer.save_checkpoint`` would write. With ``weights_only`` no hook of a callback is called."""
    return trainer._checkpoint_connector.dump_checkpoint(weights_only=weights_only)


def around_dump(trainer: Any, wrapper: Callable[..., Any]) -> None:
    """Let a Trainer make each checkpoint by ``wrapper(dump, ...)``. No hook runs before or after all others."""
    connector = trainer._checkpoint_connector
    patch(connector, dump_checkpoint=functools.partial(wrapper, connector.dump_checkpoint))


def _wrap_method(kind: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """From now on, let a call of a method be ``wrapper(original, self, ...)``."""
    usual = getattr(kind, name)
    setattr(kind, name, functools.wraps(usual)(lambda *args, **kwargs: wrapper(usual, *args, **kwargs)))


@functools.cache
def explain_failed_restores(explain: Callable[[Any, Any], None]) -> None:
    """Call ``explain(trainer, checkpoint)`` if weights or optimizers do not fit, so that it can raise a better error.

    The cause may be a missing callback, in which case no hook of this package runs.
    """

    def explained(restore: Callable[[Any], None], connector: Any) -> None:
        try:
            restore(connector)
        except RefusalError:
            raise  # it names its own cause
        except (RuntimeError, ValueError):
            explain(connector.trainer, connector._loaded_checkpoint)
            raise

    for name in ("restore_model", "restore_optimizers"):
        _wrap_method(CheckpointConnector, name, explained)


def skip_steps(trainer: Any, steps: int) -> None:
    """Move ``global_step`` and the step of loggers forward; both are read-only properties of the loops' counters."""
    loop = trainer.fit_loop.epoch_loop
    if trainer.lightning_module.automatic_optimization:
        counts = loop.automatic_optimization.optim_progress.optimizer.step.total
    else:
        counts = loop.manual_optimization.optim_step_progress.total
    counts.ready += steps
    counts.completed += steps
    loop._batches_that_stepped += steps


def count_manual_step(trainer: Any) -> None:
    """Move ``global_step`` forward by one under manual optimization, as the step of Lightning's wrapper does."""
    progress = trainer.fit_loop.epoch_loop.manual_optimization.optim_step_progress
    progress.increment_ready()
    progress.increment_completed()


def updates_only_statistics(trainer: Any) -> bool:
    """Return whether this is the epoch that ``StochasticWeightAveraging`` adds for batch normalization."""
    return bool(trainer.fit_loop._skip_backward)


def next_save(trainer: Any) -> float:
    """Return the next step at which a ``ModelCheckpoint(every_n_train_steps=...)`` saves; it would miss one that is skipped."""
    periods = [getattr(callback, "_every_n_train_steps", 0) for callback in trainer.checkpoint_callbacks]
    return min(((trainer.global_step // n + 1) * n for n in periods if n), default=float("inf"))


def resume_from(trainer: Any, checkpoint: dict[str, Any]) -> None:
    """Resume ``fit`` from a checkpoint in memory; Lightning takes paths only. Call it before the state is restored."""
    trainer._checkpoint_connector._loaded_checkpoint = checkpoint


def forget_training_loader(trainer: Any) -> None:
    """Let a fit ask for its loader again. ``estimated_stepping_batches`` may have made it before a checkpoint was loaded."""
    trainer.fit_loop._combined_loader = None


def release_loaded_weights(trainer: Any) -> None:
    """Free the weights of a checkpoint that module and callbacks have loaded; Lightning keeps them until training begins.

    The dictionary that hooks were given stays as it is.
    """
    connector = trainer._checkpoint_connector
    if "state_dict" in connector._loaded_checkpoint:
        connector._loaded_checkpoint = {**connector._loaded_checkpoint, "state_dict": {}}


@functools.cache
def let_choose_checkpoints(kind: type) -> None:
    """Let strategies of a class take part in the choice of the checkpoint that a Trainer loads; others are not affected.

    Lightning resolves ``ckpt_path="last"`` on each rank by itself, before any hook of a strategy runs, and skips loading on a
    rank that finds nothing. So the connector's class is changed: no instance is in reach that early.
    """

    def select_path(select: Any, connector: Any, state_fn: Any, ckpt_path: Any, *args: Any, **kwargs: Any) -> Any:
        strategy: Any = connector.trainer.strategy
        if isinstance(connector.trainer.strategy, kind):
            ckpt_path = strategy.choose_checkpoint(connector.trainer, ckpt_path)
        return select(connector, state_fn, ckpt_path, *args, **kwargs)

    def resume_start(start: Any, connector: Any, checkpoint_path: Any = None, *args: Any, **kwargs: Any) -> None:
        strategy: Any = connector.trainer.strategy
        if isinstance(connector.trainer.strategy, kind):
            checkpoint_path = strategy.agree_on_checkpoint(connector.trainer, checkpoint_path)
            # Before Lightning 2.6 every checkpoint is loaded so.
            if checkpoint_path and checkpoint_path == strategy.restart_path and (args or kwargs):
                args, kwargs = (), {"weights_only": False}
        start(connector, checkpoint_path, *args, **kwargs)

    _wrap_method(CheckpointConnector, "_select_ckpt_path", select_path)
    _wrap_method(CheckpointConnector, "resume_start", resume_start)


@functools.cache
def before_each_fit(call: Callable[[Any], None]) -> None:
    """Let ``call`` see every Trainer that begins a fit. Lightning has no hook for a Trainer without any of our plugins."""

    def select_path(select: Any, connector: Any, state_fn: Any, *args: Any, **kwargs: Any) -> Any:
        if state_fn == TrainerFn.FITTING:
            call(connector.trainer)
        return select(connector, state_fn, *args, **kwargs)

    _wrap_method(CheckpointConnector, "_select_ckpt_path", select_path)


@functools.cache
def note_checkpoints() -> None:
    """Let :func:`checkpoint_to_load` answer in this process. ``Trainer.ckpt_path`` is set only after ``configure_model``."""

    def select_path(select: Any, connector: Any, *args: Any, **kwargs: Any) -> Any:
        connector.path_to_load = select(connector, *args, **kwargs)
        return connector.path_to_load

    _wrap_method(CheckpointConnector, "_select_ckpt_path", select_path)


def checkpoint_to_load(trainer: Any) -> Any:
    """Return the path of the checkpoint that the present call of a Trainer loads, if any; see :func:`note_checkpoints`."""
    return getattr(trainer._checkpoint_connector, "path_to_load", None)


def is_started_by_fork_or_spawn(trainer: Any) -> bool:
    """Whether the process that has called ``fit`` waits for this one, and then takes its weights."""
    return any(kind.__name__ == "_MultiProcessingLauncher" for kind in type(trainer.strategy.launcher).__mro__)


@functools.cache
def before_results_of_workers(collect: Callable[[Any], Any], prepare: Callable[[Any, Any], None]) -> None:
    """After a forked or spawned fit, call ``prepare(trainer, collect(trainer of rank 0))`` before the weights are loaded.

    No hook of Lightning runs in the process that has started the workers. Call this in both processes.
    """
    package = "lightning.pytorch" if PACKAGE == "lightning" else PACKAGE
    launcher = import_module(f"{package}.strategies.launchers.multiprocessing")._MultiProcessingLauncher
    extras = launcher.get_extra_results
    recover = launcher._recover_results_in_main_process

    def with_collected(self: Any, trainer: Any) -> dict[str, Any]:
        return extras(self, trainer) | {collect.__qualname__: collect(trainer)}

    def recover_prepared(self: Any, output: Any, trainer: Any) -> None:
        if output.weights_path is not None and collect.__qualname__ in output.extra:
            prepare(trainer, output.extra[collect.__qualname__])
        recover(self, output, trainer)

    launcher.get_extra_results = with_collected
    launcher._recover_results_in_main_process = recover_prepared


@functools.cache
def let_scale_batch_size(kind: type) -> None:
    """Let strategies of a class search for a batch size if they have one rank; Lightning refuses all that derive from DDP."""
    package = "lightning.pytorch" if PACKAGE == "lightning" else PACKAGE
    tuning: Any = import_module(f"{package}.tuner.tuning")
    finder = import_module(f"{package}.callbacks").BatchSizeFinder
    check = tuning._check_scale_batch_size_configuration
    setup = finder.setup

    def as_single_device(trainer: Any) -> AbstractContextManager[Any]:
        if isinstance(trainer.strategy, kind) and trainer.num_devices * trainer.num_nodes == 1:
            return patched(type(trainer._accelerator_connector), is_distributed=False)
        return ExitStack()

    @functools.wraps(check)
    def check_tuner(trainer: Any) -> None:
        with as_single_device(trainer):
            check(trainer)

    @functools.wraps(setup)
    def set_up_finder(callback: Any, trainer: Any, *args: Any, **kwargs: Any) -> None:
        with as_single_device(trainer):
            setup(callback, trainer, *args, **kwargs)

    tuning._check_scale_batch_size_configuration = check_tuner
    finder.setup = set_up_finder


@functools.cache
def let_take_mps(kind: type) -> None:
    """Let objects of a class of strategies train on MPS; Lightning refuses all that derive from DDP, but not their names."""
    if issubclass(kind, fabric.strategies.Strategy):
        module: Any = import_module(f"{fabric.__name__}.connector")
        connector_class = module._Connector
    else:
        package = "lightning.pytorch" if PACKAGE == "lightning" else PACKAGE
        module = import_module(f"{package}.trainer.connectors.accelerator_connector")
        connector_class = module._AcceleratorConnector

    def check_flags(check: Any, connector: Any, strategy: Any, *args: Any, **kwargs: Any) -> None:
        with patched(module, ParallelStrategy=()) if isinstance(strategy, kind) else ExitStack():
            check(connector, strategy, *args, **kwargs)

    _wrap_method(connector_class, "_check_config_and_set_final_flags", check_flags)


def before_choice_of_strategy(connectors: Any, call: Callable[[object], None]) -> None:
    """Let ``call`` see the argument ``strategy`` of each Trainer, before the given module of Lightning refuses it as unknown."""
    connector_class = connectors._AcceleratorConnector

    def check_flags(check: Any, connector: Any, strategy: Any, *args: Any, **kwargs: Any) -> None:
        call(strategy)
        check(connector, strategy, *args, **kwargs)

    _wrap_method(connector_class, "_check_config_and_set_final_flags", check_flags)


def datamodule_of(module: Any) -> Any:
    """Return the data module of a module's Trainer, if there are both; the property ``trainer`` raises otherwise."""
    return getattr(getattr(module, "_trainer", None), "datamodule", None)


def last_saved_step(saver: Any) -> int:
    """Return the step at which a ``ModelCheckpoint`` has last saved."""
    return int(saver._last_global_step_saved)


def save_if_best(trainer: Any, saver: Any) -> None:
    """Let a ``ModelCheckpoint`` rank and save the present model, outside of its own hooks. Collective."""
    saver._save_topk_checkpoint(trainer, saver._monitor_candidates(trainer))


def save_last(trainer: Any) -> None:
    """Let every ``ModelCheckpoint(save_last=True)`` write its last checkpoint, unless it has saved this step. Collective."""
    for saver in trainer.callbacks:
        due = isinstance(saver, ModelCheckpoint) and saver.save_last is True and not trainer.fast_dev_run
        if due and trainer.global_step and saver._last_global_step_saved != trainer.global_step:
            saver._save_last_checkpoint(trainer, saver._monitor_candidates(trainer))


def folder_of_stale_last(trainer: Any) -> str | None:
    """Return the folder of the first ``ModelCheckpoint(save_last=True)``, unless it has saved this step."""
    for saver in trainer.callbacks:
        if isinstance(saver, ModelCheckpoint) and saver.save_last and not trainer.fast_dev_run:
            return None if saver._last_global_step_saved == trainer.global_step else str(saver.dirpath)
    return None


def is_training(module: Any) -> bool:
    """Whether a module is in the loop of ``fit``; the property ``trainer`` raises if it has never been."""
    trainer = getattr(module, "_trainer", None)
    running = trainer is not None and trainer.state.status == TrainerStatus.RUNNING
    return bool(running and trainer is not None and trainer.state.fn == TrainerFn.FITTING)


def own_paths(strategy: Any) -> AbstractContextManager[None]:
    """Within the block, a ``ModelParallelStrategy`` uses each rank's path, and does not broadcast that of rank 0."""
    return patched(strategy, broadcast=lambda path, src=0: path)


def with_weights(checkpoint: dict[str, Any], weights: dict[str, Any]) -> dict[str, Any]:
    """Replace the weights in a copy of a checkpoint.

    Entries that the user's hooks have removed stay out, and entries that they have added or converted stay as they are.
    ``WeightAveraging`` (since Lightning 2.6) saves its average as ``state_dict`` and the model under another key.
    """
    key = "current_model_state" if "current_model_state" in checkpoint else "state_dict"
    if key not in checkpoint:  # the mean of all replicas is made from this entry
        return {**checkpoint, key: weights}
    kept = {name: _like(weights.get(name), value) for name, value in checkpoint[key].items()}
    return {**checkpoint, key: kept}


def _like(own: Any, value: Any) -> Any:
    same = (
        isinstance(own, Tensor) and isinstance(value, Tensor) and (own.shape, own.dtype) == (value.shape, value.dtype)
    )
    return own if same else value


def averages_weights(callback: Any) -> bool:
    """Whether a callback is Lightning's ``WeightAveraging`` (since 2.6) or derived from it."""
    return any(cls.__name__ == "WeightAveraging" for cls in type(callback).__mro__)


def configures_model(module: Any) -> AbstractContextManager[None]:
    """Within the block, a module has a ``configure_model``, without which ``ModelParallelStrategy`` refuses it.

    The module is sharded by then.
    """
    return patched(module, configure_model=lambda: None)


def writes_logs(trainer: Any) -> bool:
    """Whether Lightning writes what is logged in this batch; ``False`` if that is not known."""
    return bool(getattr(trainer._logger_connector, "should_update_logs", False))


def logged_step(trainer: Any) -> int:
    """Return the step under which Lightning logs now. With several optimizers it is not ``global_step``."""
    return int(getattr(trainer.fit_loop.epoch_loop, "_batches_that_stepped", trainer.global_step))


def around_log_rows(stack: ExitStack, trainer: Any, wrapper: Callable[..., None]) -> None:
    """Let ``wrapper(write, metrics, step)`` take each row on its way to the loggers, also an empty one. No hook sees rows."""
    wrap(stack, trainer._logger_connector, "log_metrics", wrapper)


def logs_batch(trainer: Any) -> bool:
    """Whether the present row is that of a batch, not of an epoch or a validation."""
    return trainer._logger_connector._first_loop_iter is not None


def logged_names(trainer: Any) -> set[str]:
    """Return the names in ``trainer.logged_metrics``; reading that property may start collectives."""
    return set(trainer._logger_connector._logged_metrics)


def validates_next(trainer: Any) -> bool:
    """Whether a validation follows the present training batch."""
    return bool(trainer.fit_loop.epoch_loop._should_check_val_fx(trainer.fit_loop._data_fetcher))


def step_value(metric: Any) -> Any:
    """The value of a torchmetrics ``Metric`` in the last step; Lightning reads this private attribute, too."""
    return getattr(metric, "_forward_cache", None)


def set_step_value(metric: Any, value: Any) -> None:
    """Set the last value of a metric that another rank has updated, without a warning that it was never updated."""
    metric._forward_cache = value
    metric._update_count = max(1, getattr(metric, "_update_count", 1))

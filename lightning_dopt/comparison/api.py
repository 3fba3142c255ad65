"""Compare methods on a LightningModule, with the same data, tuning, seeds and budget for each."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Executor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils.data import DataLoader

from lightning_dopt._utils.checks import check_choice, check_flag, check_int
from lightning_dopt.callbacks import LowRank
from lightning_dopt.checkpoints.rng import RandomStream
from lightning_dopt.comm import Link
from lightning_dopt.comparison import arguments
from lightning_dopt.comparison.budget import Budget
from lightning_dopt.comparison.executors import Processes
from lightning_dopt.comparison.fingerprint import Fingerprint
from lightning_dopt.comparison.methods import Method, named, only_runs_plan, strategy_of, with_options
from lightning_dopt.comparison.notes import COUNTS, notes
from lightning_dopt.comparison.output import Comparison
from lightning_dopt.comparison.preparation import prepare, task_hash, with_own_data
from lightning_dopt.comparison.records import Records
from lightning_dopt.comparison.results import Grid, Setting, Sweep
from lightning_dopt.comparison.runs import LOSS, TARGET_COSTS, Runs, Target, variant
from lightning_dopt.comparison.task import Loaders, Task
from lightning_dopt.comparison.tuning import TuningWarning, grids_of, listed_seeds, settings_of, sweep
from lightning_dopt.data.module import Partition
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import LightningDataModule, LightningModule
from lightning_dopt.processes import launcher
from lightning_dopt.strategies.base import BaseStrategy

LINK = Link(mbit=20, ms=25)


def compare(
    module: Callable[..., LightningModule] | LightningModule,
    data: LightningDataModule | tuple[DataLoader, ...] | None,
    methods: Mapping[str, Method | Callable[..., Method]] | Sequence[str],
    *,
    ranks: int = 8,
    partition: Partition | Sequence[Sequence[int] | Tensor] | None = None,
    alpha: float | None = None,
    lr: Sequence[float] | None = None,
    seeds: int | Sequence[int] = 3,
    tuning_seeds: int | None = None,
    steps: int | None = None,
    bytes: float | None = None,
    seconds: float | None = None,
    link: Link = LINK,
    step_seconds: float = 0.1,
    count: Literal["sent", "upload"] = "sent",
    metric: str = LOSS,
    mode: Literal["min", "max"] | None = None,
    validations: int = 10,
    trainer: Mapping[str, Any] | None = None,
    real: bool = False,
    folder: str | Path | None = None,
    progress: bool = True,
    rounds: int | None = None,
    epochs: int | None = None,
    local_epochs: int | Sequence[int] | None = None,
    target: float | None = None,
    test: bool = False,
    tune: Mapping[str, Grid] | None = None,
    device: str | torch.device | None = None,
    jobs: int = 1,
    executor: Executor | None = None,
    target_in: Literal["rounds", "steps", "bytes", "seconds"] = "rounds",
    average_weights: bool = False,
    labels: str | None = None,
) -> Comparison:
    """Train a module with several methods, tune each on the same learning rates, and return means and spreads over seeds.

    Plans run on simulated ranks in this process. Other strategies, and modules that need more of Lightning than the simulation
    has, run in one process per rank; a line says why.

    Args:
        module: A class or function that creates the module, and takes ``lr`` or ``learning_rate``. A module itself is copied,
            and its attribute of that name is set.
        data: A data module, or the loaders for training, validation and perhaps test; ``None`` if the module has the loaders.
        methods: Plans, strategies or their names, by their names in the table; or a list of names. The callback
            :class:`~lightning_dopt.callbacks.LowRank` is a method too: ``ddp`` on the converted module, on real ranks.
        ranks: World size.
        partition: How the training data are divided; see :class:`~lightning_dopt.data.PartitionedDataModule`. Or the indices of
            each rank's samples. ``None`` is ``"iid"``, unless each rank loads its own samples.
        alpha: Concentration of ``"dirichlet"``, by default 0.5.
        lr: The learning rates to try; ``None`` keeps the module's.
        seeds: The seeds, or their number. They decide the first weights, the partition, the batches and the plan's draws.
        tuning_seeds: Try all learning rates with only so many of the seeds, and the best one with all.
        steps: Budget in optimizer steps. Of several budgets, the first that is spent ends a run.
        bytes: Budget in bytes per rank.
        seconds: Budget in seconds on the link.
        link: The link of each rank.
        step_seconds: The time that one step computes.
        count: ``"sent"`` counts each copy for a neighbor, and a global mean as an upload and a download. ``"upload"`` counts
            each message of a rank once, as papers do.
        metric: A name that the validation logs; by default its loss.
        mode: Whether the smallest or the largest metric is the best. A metric that is no loss needs it.
        validations: Number of points of a curve.
        trainer: Further options of the Trainer, such as ``{"gradient_clip_val": 1.0}``.
        real: Run all methods on real ranks.
        folder: Gets the files of :meth:`Comparison.save`, and each finished run. A later call repeats only the runs that are
            missing, or for which code, data or arguments have changed.
        progress: Print a line for each run to the standard error.
        rounds: Budget in rounds of communication.
        epochs: Budget in passes over the training data.
        local_epochs: Passes of each rank over its own samples in a round, or one number for each. It replaces ``sync_every``.
        target: End a run once its metric has reached this value, and judge it by what it has spent.
        test: After the last step, also run ``validation_step`` on the test data, which choose nothing. Three loaders imply it.
        tune: Further options to try, by method, such as ``{"diloco": {"outer_lr": [0.4, 0.7]}}``. Such a method is the name of
            a plan, or a function of these options.
        device: The one device of all simulated ranks, such as ``"cuda"``. By default it is the CPU, unless ``trainer`` names a GPU.
        jobs: The number of runs at a time, each in a process of this machine.
        executor: Runs them instead, such as :class:`~lightning_dopt.comparison.RayExecutor`.
        target_in: The cost that judges a run with a ``target``. For ``"rounds"`` each round is validated. The others are
            interpolated between the ``validations``.
        average_weights: Validate a running mean of the weights over about the last tenth of the steps so far. With a constant
            learning rate it stands for a decay, which a run of unknown length cannot schedule. It needs simulated ranks.
        labels: The attribute of the training set with each sample's class for ``"dirichlet"``, or its route for ``"routed"``.
            By default these are ``targets`` or ``labels``, and ``routes``.

    Raises:
        ValueError: a bad argument, or a method that does not suit the module.
    """
    if dist.is_initialized() or dist.is_torchelastic_launched() or launcher.is_launched():
        raise RefusalError("compare: starts its own ranks; call it in a single process, without a process group")
    check_int("compare", "ranks", ranks, 2)
    trainer = trainer or {}
    source = arguments.data_of(data, test)
    task = Task(
        module,
        source,
        ranks,
        arguments.partition_of(partition, ranks),
        arguments.alpha_of(partition, alpha),
        link,
        step_seconds,
        sys.maxsize if target is not None and target_in == "rounds" else validations,
        trainer,
        arguments.local_epochs_of(local_epochs, ranks, real),
        test or (isinstance(source, Loaders) and source.test is not None),
        arguments.device_of(device, trainer),
        average_weights=check_flag("compare", "average_weights", average_weights),
        labels=labels,
    )
    if real and average_weights:
        raise RefusalError("compare(average_weights=True): needs simulated ranks; leave out real")
    arguments.check(task)
    check_choice("compare", "count", count, COUNTS)
    if tuning_seeds is not None:
        check_int("compare", "tuning_seeds", tuning_seeds, 1)
    grid = {} if lr is None else {"lr": arguments.rates_of(lr)}
    smallest = min(grid.get("lr", ()), default=None)
    budget = Budget(steps, bytes, seconds, rounds, epochs)
    options: dict[str, Any] = {"seeds": listed_seeds("compare", seeds), "tuning_seeds": tuning_seeds, "own_axes": tune}
    options |= _judge(task, metric, arguments.mode_of(metric, mode), target, target_in)
    place = None if folder is None else Path(folder).expanduser()
    with RandomStream().active(), ExitStack() as stack:  # the caller's generators stay as they are
        options["executor"] = _executor(jobs, executor, stack)
        reason = prepare(task, smallest)
        variants = _variants(named(methods), tune or {})
        strategies = _strategies(task, smallest, variants)
        _check_counted(strategies, target_in)
        if not reason:
            task = with_own_data(task, smallest)
        runs = Runs(task, strategies, budget, metric, count, progress, options.get("score"))
        runs.callbacks = {name: each for name, each in variants.items() if isinstance(each, LowRank)}
        if real:
            runs.real.update(strategies)
        affected = strategies if reason else runs.callbacks
        for method in affected:
            runs.use_real_ranks(method, reason or "LowRank is a callback")
        swept = _sweep(runs, list(methods), grid, place, options)
    _warn_of_unused_lr(swept)
    best = {method: strategies[variant(method, swept.best(method))] for method in swept.grids}
    result = Comparison(**vars(swept), notes=list(notes(runs, best, swept)))
    for name, strategy in best.items():
        result.descriptions[name] = repr(strategy.plan) if only_runs_plan(strategy) else type(strategy).__name__
    if place is not None:
        result.save(place)
    return result


def _variants(methods: Mapping[str, Any], tune: Mapping[str, Grid]) -> dict[str, Method]:
    """Return each method with each setting of its tuned options."""
    return {
        variant(name, options): with_options(name, methods[name], options)
        for name, axes in grids_of(list(methods), {}, tune).items()
        for options in settings_of(axes)
    }


def _strategies(task: Task, lr: float | None, variants: Mapping[str, Method]) -> dict[str, Any]:
    module = task.make_module(lr, 0)
    return {name: strategy_of(name, each, module, task.link, task.step_seconds) for name, each in variants.items()}


def _check_counted(strategies: Mapping[str, Any], unit: str) -> None:
    for name, strategy in strategies.items():
        if unit in ("bytes", "seconds") and not isinstance(strategy, BaseStrategy):
            raise RefusalError(f"compare(target_in={unit!r}): {name} counts no bytes; use 'steps'")


def _judge(task: Task, metric: str, mode: str, target: float | None, unit: str) -> dict[str, Any]:
    """Return the options by which the sweep ranks its runs."""
    check_choice("compare", "target_in", unit, tuple(TARGET_COSTS))
    if target is None and unit != "rounds":
        raise RefusalError(f"compare(target_in={unit!r}): also set target, the value of the metric to reach")
    if target is None:
        return {"metric": metric, "mode": mode}
    if task.test:
        raise RefusalError(f"compare(target=...): judges a run by its {unit}, so it needs no test data; leave them out")
    return {"metric": metric, "mode": "min", "score": Target(metric, float(target), mode, unit)}


def _executor(jobs: int, executor: Executor | None, stack: ExitStack) -> Executor | None:
    if check_int("compare", "jobs", jobs, 1) == 1:
        return executor
    if executor is not None:
        raise RefusalError(f"compare(jobs={jobs}): the executor has its own workers; leave one of them out")
    processes = Processes(jobs)
    stack.callback(processes.shutdown, cancel_futures=True)
    return processes


def _sweep(runs: Runs, methods: list[str], grid: Grid, folder: Path | None, options: dict[str, Any]) -> Sweep:
    smallest = min(grid.get("lr", ()), default=None)
    if folder is None:
        for method in runs.strategies:
            runs.set_steps(method, smallest, None)
        return sweep(runs.curve, methods, grid, progress=runs.progress, **options)

    # All is hashed now, since runs may fill caches.
    of_task = task_hash(runs.task, smallest, folder)
    modules = {lr: str(Fingerprint(runs.task.make_module(lr, 0))) for lr in grid.get("lr", [None])}
    of_method = {name: runs.fingerprint(name) for name in runs.strategies}

    def of_run(method: str, setting: Setting) -> list[Any]:
        name = variant(method, setting)
        shared = [of_task, runs.budget, runs.count, repr(runs.target)]
        return [*shared, modules[setting.get("lr")], of_method[name], runs.steps.get(name)]

    stored = folder / "runs"
    for method in runs.strategies:
        runs.set_steps(method, smallest, Records(stored, method, of_run(method, {"lr": smallest})))
    options |= {"progress": runs.progress, "folder": stored, "depends_on": lambda method: partial(of_run, method)}
    return sweep(runs.curve, methods, grid, **options)


def _warn_of_unused_lr(result: Sweep) -> None:
    for method in result.grids:
        trials = [trial for trial in result.trials if trial.method == method and trial.seed == result.seeds[0]]
        if len(result.grids[method].get("lr", ())) > 1 and all(
            not trial.diverged and trial.curve == trials[0].curve for trial in trials
        ):
            message = f"{method}: all learning rates give the same curve; let configure_optimizers use the module's lr"
            warnings.warn(message, TuningWarning, stacklevel=3)

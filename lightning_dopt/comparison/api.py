"""Compare methods on a LightningModule, with the same data, tuning, seeds and budget for each."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from inspect import signature
from pathlib import Path
from typing import Any, Literal, get_args

import torch.distributed as dist
from torch.utils.data import DataLoader

from lightning_dopt._utils.checks import check_choice, check_float, check_int, did_you_mean
from lightning_dopt.checkpoints.rng import RandomStream
from lightning_dopt.comm import Link
from lightning_dopt.comparison.budget import Budget
from lightning_dopt.comparison.fingerprint import Fingerprint
from lightning_dopt.comparison.methods import Method, only_runs_plan, strategies_of
from lightning_dopt.comparison.notes import COUNTS, notes
from lightning_dopt.comparison.output import Comparison
from lightning_dopt.comparison.preparation import prepare, task_hash
from lightning_dopt.comparison.real_rank import RESERVED
from lightning_dopt.comparison.records import Records
from lightning_dopt.comparison.results import Setting, Sweep
from lightning_dopt.comparison.runs import LOSS, Runs
from lightning_dopt.comparison.task import Loaders, Task
from lightning_dopt.comparison.tuning import TuningWarning, distinct, listed_seeds, sweep
from lightning_dopt.data.module import Partition
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import LightningDataModule, LightningModule, Trainer
from lightning_dopt.processes import launcher

LINK = Link(mbit=20, ms=25)


def compare(
    module: Callable[..., LightningModule] | LightningModule,
    data: LightningDataModule | tuple[DataLoader, DataLoader] | None,
    methods: Mapping[str, Method] | Sequence[str],
    *,
    ranks: int = 8,
    partition: Partition | None = None,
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
) -> Comparison:
    """Train a module with several methods, tune each on the same learning rates, and return means and spreads over seeds.

    Plans run on simulated ranks in this process. Other strategies, and modules that need more of Lightning than the simulation
    has, run in one process per rank; a line says why.

    Args:
        module: A class or function that creates the module, and takes ``lr`` or ``learning_rate``. A module itself is copied,
            and its attribute of that name is set.
        data: A data module, or the loaders for training and validation; ``None`` if the module has the loaders.
        methods: Plans, strategies or their names, by their names in the table; or a list of names.
        ranks: World size.
        partition: How the training data are divided; see :class:`~lightning_dopt.data.PartitionedDataModule`. ``None`` is
            ``"iid"``, unless the data divide themselves.
        alpha: Concentration of ``"dirichlet"``, by default 0.5.
        lr: The learning rates to try; ``None`` keeps the module's.
        seeds: The seeds, or their number. They decide the first weights, the partition and the batches.
        tuning_seeds: Try all learning rates with only so many of the seeds, and the best one with all.
        steps: Budget in optimizer steps. Of several budgets, the first that is spent ends a run.
        bytes: Budget in bytes per rank.
        seconds: Budget in seconds on the link.
        link: The link of each rank.
        step_seconds: The time that one step computes.
        count: ``"sent"`` counts all payload that leaves a rank. ``"upload"`` counts each of its messages once, as papers do.
        metric: A name that the validation logs; by default its loss.
        mode: Whether the smallest or the largest metric is the best. A metric that is no loss needs it.
        validations: Number of points of a curve.
        trainer: Further options of the Trainer, such as ``{"gradient_clip_val": 1.0}``.
        real: Run all methods on real ranks.
        folder: Gets the files of :meth:`Comparison.save`, and each finished run. A later call repeats only the runs that are
            missing, or for which code, data or arguments have changed.
        progress: Print a line for each run to the standard error.

    Raises:
        ValueError: a bad argument, or a method that does not suit the module.
    """
    if dist.is_initialized() or dist.is_torchelastic_launched() or launcher.is_launched():
        raise RefusalError("compare: starts its own ranks; call it in a single process, without a process group")
    task = Task(
        module, _data(data), ranks, partition, _alpha(partition, alpha), link, step_seconds, validations, trainer or {}
    )
    _check(task)
    check_choice("compare", "count", count, COUNTS)
    grid = {} if lr is None else {"lr": _rates(lr)}
    runs = Runs(
        task, strategies_of(methods, link, step_seconds), Budget(steps, bytes, seconds), metric, count, progress
    )
    if real:
        runs.real.update(runs.strategies)
    if tuning_seeds is not None:
        check_int("compare", "tuning_seeds", tuning_seeds, 1)
    options = {"seeds": listed_seeds("compare", seeds), "tuning_seeds": tuning_seeds, "mode": _mode(metric, mode)}
    place = None if folder is None else Path(folder).expanduser()
    with RandomStream().active():  # the caller's generators stay as they are
        swept = _sweep(runs, grid, place, options)
    _warn_of_unused_lr(swept)
    result = Comparison(**vars(swept), notes=list(notes(runs, swept)))
    for name, strategy in runs.strategies.items():
        result.descriptions[name] = repr(strategy.plan) if only_runs_plan(strategy) else type(strategy).__name__
    if place is not None:
        result.save(place)
    return result


def _sweep(runs: Runs, grid: dict[str, list[float]], folder: Path | None, options: dict[str, Any]) -> Sweep:
    smallest = min(grid.get("lr", ()), default=None)
    if reason := prepare(runs.task, smallest):
        for method in runs.strategies:
            runs.use_real_ranks(method, reason)
    stored = None
    depends_on = None
    if folder is not None:
        stored = folder / "runs"
        depends_on = _dependencies(runs, task_hash(runs.task, smallest, folder), grid.get("lr", [None]))
    for method in runs.strategies:
        records = None
        if stored is not None and depends_on is not None:
            records = Records(stored, method, depends_on(method))
        runs.set_steps(method, smallest, records)
    options |= {"metric": runs.metric, "progress": runs.progress, "folder": stored, "depends_on": depends_on}
    return sweep(runs.curve, runs.strategies, grid, **options)


def _dependencies(runs: Runs, of_task: str, rates: Sequence[float | None]) -> Callable[[str], Any]:
    """Return the ``depends_on`` of the sweep. All is hashed now, since runs may fill caches."""
    modules = {lr: str(Fingerprint(runs.task.make_module(lr, 0))) for lr in rates}
    methods = {name: str(Fingerprint(each, name in runs.real)) for name, each in runs.strategies.items()}

    def of_run(method: str, steps: int | None, setting: Setting) -> list[Any]:
        return [of_task, modules[setting.get("lr")], methods[method], runs.budget, runs.count, steps]

    return lambda method: partial(of_run, method, runs.steps.get(method))


def _data(data: Any) -> LightningDataModule | None:
    if data is None or isinstance(data, LightningDataModule):
        return data
    if isinstance(data, tuple | list) and len(data) == 2:
        return Loaders(*data)
    raise RefusalError("compare(data=...): must be a LightningDataModule, or two loaders for training and validation")


def _alpha(partition: str | None, alpha: float | None) -> float:
    if alpha is None:
        return 0.5
    if partition != "dirichlet":
        raise RefusalError(f"compare(alpha={alpha!r}): needs the partition 'dirichlet'")
    return check_float("compare", "alpha", alpha, 0.0, open_low=True, open_high=True)


def _rates(given: Sequence[float]) -> list[float]:
    return [
        check_float("compare", "lr", lr, 0.0, open_low=True, open_high=True) for lr in distinct("compare", "lr", given)
    ]


def _mode(metric: str, mode: str | None) -> str:
    if mode is not None:
        return check_choice("compare", "mode", mode, ("min", "max"))
    if LOSS not in metric.lower():
        raise RefusalError(
            f"compare(metric={metric!r}): also set mode, to 'max' if more is better and otherwise to 'min'"
        )
    return "min"


def _check(task: Task) -> None:
    is_plain_network = hasattr(task.module, "training") and not isinstance(task.module, LightningModule)
    if not callable(task.module) or is_plain_network:
        raise RefusalError("compare(module=...): must be a LightningModule, its class, or a function that creates it")
    check_int("compare", "ranks", task.ranks, 2)
    check_int("compare", "validations", task.validations, 1)
    check_float("compare", "step_seconds", task.step_seconds, 0.0, open_high=True)
    if task.partition is not None:
        check_choice("compare", "partition", task.partition, get_args(Partition))
    if not isinstance(task.link, Link):
        raise RefusalError(f"compare(link={task.link!r}): must be a Link, such as Link(mbit=20, ms=25)")
    known = signature(Trainer).parameters
    for name in task.trainer:
        if name in RESERVED:
            raise RefusalError(f"compare(trainer=...): leave out {name}, which the comparison sets")
        if name not in known:
            raise RefusalError(f"compare(trainer=...): unknown option {name!r}: {did_you_mean(name, known)}")
    check_int("Trainer", "accumulate_grad_batches", task.trainer.get("accumulate_grad_batches", 1), 1)
    check_choice(
        "Trainer", "gradient_clip_algorithm", task.trainer.get("gradient_clip_algorithm") or "norm", ("norm", "value")
    )


def _warn_of_unused_lr(result: Sweep) -> None:
    for method in result.grids:
        trials = [trial for trial in result.trials if trial.method == method and trial.seed == result.seeds[0]]
        if len(trials) > 1 and all(not trial.diverged and trial.curve == trials[0].curve for trial in trials):
            message = f"{method}: all learning rates give the same curve; let configure_optimizers use the module's lr"
            warnings.warn(message, TuningWarning, stacklevel=3)

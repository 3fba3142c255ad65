"""The sentences under a comparison's table, without which its numbers could be misread."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from lightning_dopt.comparison.methods import only_runs_plan
from lightning_dopt.comparison.results import Sweep
from lightning_dopt.comparison.runs import REAL, Runs, variant
from lightning_dopt.comparison.task import Task
from lightning_dopt.lightning import LightningModule
from lightning_dopt.strategies.base import BaseStrategy
from lightning_dopt.topology import data_weights

COUNTS = {
    "sent": "Bytes count every copy for a neighbor, and a global mean as one upload and one download of the same size.",
    "upload": "Bytes count each message of a rank once, as one upload; downloads and further copies are free.",
}


def notes(runs: Runs, strategies: Mapping[str, Any], result: Sweep) -> Iterator[str]:
    """Say what was run, and how its costs were counted."""
    task = runs.task
    yield f"{task.ranks} ranks with {_partition(task)}, and a budget of {runs.budget}."
    yield COUNTS[runs.count]
    speed = f"{task.link.mbit:g} Mbit/s" if task.link.mbit else "unlimited bandwidth"
    yield f"Seconds are modelled, with {task.step_seconds:g} s per step on links of {speed} and {task.link.ms:g} ms."
    yield "Where replicas differ after a round, as in gossip, their mean is validated at no cost."
    if task.average_weights:
        yield "The validated weights are a running mean over about the last tenth of the steps."
    if task.local_epochs:
        yield "A round has the steps of the rank with the most; the others rest for some of them."
    if task.has_own_data or task.partition not in (None, "iid", "contiguous"):
        weighing = [name for name, each in strategies.items() if only_runs_plan(each) and _weighs(each.plan)]
        others = f", except under {', '.join(weighing)}" if weighing else ""
        yield f"Each rank counts equally, whatever its size{others}; see the option counts."
    if any(len(grid.get("lr", ())) < 2 for grid in result.grids.values()):
        yield "The learning rate was not tuned, so the table does not rank the methods."
    elif len(result.tuning_seeds) < len(result.seeds):
        yield f"The learning rates were chosen with {len(result.tuning_seeds)} of the seeds."
    if isinstance(task.module, LightningModule):
        yield "All seeds start from the weights of the given module."
    if real := dict.fromkeys(trial.method for trial in result.trials if trial.curve and trial.curve[0][REAL]):
        yield f"On real ranks: {', '.join(real)}."
    for method, strategy in strategies.items():
        if getattr(strategy, "evaluate", None) == "local":
            yield f"{method} has evaluate='local': its metric is the mean over the ranks' own models."
        if variant(method, result.best(method)) in runs.callbacks:
            yield f"{method} trains a low-rank model with ddp; its steps count as long as those of the dense model."
        if not isinstance(strategy, BaseStrategy):
            yield f"{method} counts no bytes, so its time is unknown too."
        elif not only_runs_plan(strategy):
            yield f"The seconds of {method} assume no overlap, and its bytes outside a plan count with every copy."


def _partition(task: Task) -> str:
    if task.partition is None:
        return "their own data" if task.has_own_data else "the default partition"
    if task.partition == "dirichlet":
        return f"the partition dirichlet (alpha={task.alpha:g})"
    return f"the partition {task.partition}" if isinstance(task.partition, str) else "the given partition"


def _weighs(plan: Any) -> bool:
    return any(getattr(part, "counts", None) or getattr(part, "shares", None) for part in data_weights.components(plan))

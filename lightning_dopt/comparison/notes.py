"""The sentences under a comparison's table, without which its numbers could be misread."""

from __future__ import annotations

from collections.abc import Iterator

from lightning_dopt.comparison.methods import only_runs_plan
from lightning_dopt.comparison.results import Sweep
from lightning_dopt.comparison.runs import REAL, Runs
from lightning_dopt.lightning import LightningModule
from lightning_dopt.strategies.base import BaseStrategy

COUNTS = {
    "sent": "Bytes are the payload that a rank sends, with every copy for a neighbor and every hop of a collective.",
    "upload": "Bytes count each message of a rank once, as one upload; downloads and further copies are free.",
}


def notes(runs: Runs, result: Sweep) -> Iterator[str]:
    """Say what was run, and how its costs were counted."""
    task = runs.task
    data = f"the partition {task.partition}" if task.partition else "the default partition"
    if task.partition == "dirichlet":
        data += f" (alpha={task.alpha:g})"
    yield f"{task.ranks} ranks with {data}, and a budget of {runs.budget}."
    yield COUNTS[runs.count]
    speed = f"{task.link.mbit:g} Mbit/s" if task.link.mbit else "unlimited bandwidth"
    yield f"Seconds are modelled, with {task.step_seconds:g} s per step on links of {speed} and {task.link.ms:g} ms."
    yield "Averaging the replicas for a validation or at the end costs nothing."
    if any(len(grid.get("lr", ())) < 2 for grid in result.grids.values()):
        yield "The learning rate was not tuned, so the table does not rank the methods."
    elif len(result.tuning_seeds) < len(result.seeds):
        yield f"The learning rates were chosen with {len(result.tuning_seeds)} of the seeds."
    if isinstance(task.module, LightningModule):
        yield "All seeds start from the weights of the given module."
    if real := dict.fromkeys(trial.method for trial in result.trials if trial.curve and trial.curve[0][REAL]):
        yield f"On real ranks: {', '.join(real)}."
    for method, strategy in runs.strategies.items():
        if not isinstance(strategy, BaseStrategy):
            yield f"{method} counts no bytes, so its time is unknown too."
        elif not only_runs_plan(strategy):
            yield f"The seconds of {method} assume no overlap, and its bytes outside a plan count with every copy."

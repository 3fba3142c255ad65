"""Start the processes of one run on this machine, and join their curves."""

from __future__ import annotations

import gc
import multiprocessing
import pickle
import sys
import warnings
from collections.abc import Iterator
from multiprocessing.connection import wait
from typing import Any

import torch

from lightning_dopt.comm import SyncError
from lightning_dopt.comparison.costs import of_all_ranks
from lightning_dopt.comparison.real_rank import Outcome, fit
from lightning_dopt.comparison.task import Job
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import fabric


def on_real_ranks(job: Job) -> Iterator[dict[str, float]]:
    """Yield the costs after each step, with the metrics if it is validated. Then raise the error of a rank, if there is one."""
    outcomes = _outcomes(job)
    for message in dict.fromkeys(message for outcome in outcomes for message in outcome.warnings):
        warnings.warn(message, stacklevel=1)
    for step in sorted({step for outcome in outcomes for step in outcome.points}):
        yield of_all_ranks(job, [outcome.points[step] for outcome in outcomes if step in outcome.points])
    errors = [outcome.error for outcome in outcomes if outcome.error is not None]
    if errors:
        # A lost connection only follows from the error of another rank.
        raise min(errors, key=lambda error: isinstance(error, SyncError))


def start_method() -> str:
    """Fork where that is safe: it saves the imports, and needs no pickling. With a GPU, autograd refuses to run in a fork."""
    return "fork" if sys.platform == "linux" and not torch.cuda.is_available() else "spawn"


def _outcomes(job: Job) -> list[Outcome]:
    """Return the outcomes of all ranks, or those until the first error."""
    context: Any = multiprocessing.get_context(start_method())
    if start_method() == "spawn":
        _check_pickles(job)
    port = fabric.plugins.environments.lightning.find_free_network_port()
    processes = {}
    outcomes: dict[Any, Outcome] = {}
    try:
        for rank in range(job.task.ranks):
            reader, writer = context.Pipe(duplex=False)
            process = context.Process(target=_main, args=(job, rank, port, writer))
            process.start()
            writer.close()
            processes[reader] = process
        while len(outcomes) < len(processes) and not any(outcome.error for outcome in outcomes.values()):
            for reader in wait([reader for reader in processes if reader not in outcomes]):
                outcomes[reader] = _received(reader, processes[reader])
    finally:
        for process in processes.values():
            process.kill()
        for reader, process in processes.items():
            process.join()
            reader.close()
    return [outcomes[reader] for reader in processes if reader in outcomes]


def _main(*arguments: Any) -> None:
    gc.freeze()  # a collection would touch, and so copy, all objects of the parent
    fit(*arguments)


def _received(reader: Any, process: Any) -> Outcome:
    try:
        return reader.recv()
    except EOFError:
        process.join()
        return Outcome({}, [], RuntimeError(f"a rank has ended with the status {process.exitcode}, without a result"))


def _check_pickles(job: Job) -> None:
    try:
        pickle.dumps(job)
    except (pickle.PicklingError, AttributeError, TypeError) as error:
        raise RefusalError(
            f"compare(module=...): real ranks need what can be pickled here, such as a class or functools.partial: {error}"
        ) from error

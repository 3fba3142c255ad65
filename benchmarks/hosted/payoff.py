"""Does a second machine pay off with long rounds, or if it is slower? It takes about five minutes on one core.

The job is the GPT of ``benchmarks.second_machine``. The clock and the link are simulated.
"""

from __future__ import annotations

import argparse
import logging
import warnings
from collections.abc import Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import Any
from unittest import mock

import numpy
import torch

import lightning_dopt as dopt
from benchmarks import tables
from benchmarks.hosted import simulated
from benchmarks.second_machine.jobs import JOBS, Job
from benchmarks.support import whole_runs
from lightning_dopt.outer import BoundedNesterov
from lightning_dopt.sync.ladder import RUNGS, Rung

RESULTS = tables.RESULTS / "payoff.json"
COMMAND = "python -m benchmarks.hosted.payoff"
HARDWARE = "CPU, on a simulated clock"
GPT = replace(JOBS["small_gpt"], steps=1200, rate=1.5e-3)
OWN_STEPS = {"own_from": 8}
LENGTHS = (1.7, 1.0, 0.6)
"""The lengths of the runs of one machine, each with a whole schedule, between which its time for a loss is interpolated."""


def hosted(job: Job, slower: Sequence[float], rung: Rung | None = None, **rule: Any) -> dict[str, Any]:
    """Train at a host, with other machines that are slower by these factors."""
    options = rung.options if rung else {}
    plan = partial(dopt.plans.slow_link, outer=BoundedNesterov(**rule), **options)
    with mock.patch.object(dopt.plans, "slow_link", plan):
        found = simulated.train(job, [simulated.Machine(factor) for factor in slower], job.rate, 0)
    print(job.title, job.steps, slower, rung, rule, found, flush=True)
    return found


def sooner(run: dict[str, Any], alone: Sequence[dict[str, Any]]) -> str:
    """Return how many times as long one machine takes for the loss of a run."""
    losses = [each["loss"] for each in alone]
    seconds = numpy.exp(numpy.interp(run["loss"], losses, numpy.log([each["seconds"] for each in alone])))
    limit = ""
    if not losses[0] <= run["loss"] <= losses[-1]:
        limit = "over " if run["loss"] < losses[0] else "under "
    return f"{limit}{seconds / run['seconds']:.2f}"


def rounds() -> tables.Table:
    """Compare hosted runs with one machine, which gets the default rule, and own steps, which suit it better on this job."""
    jobs = [replace(GPT, steps=int(GPT.steps * length)) for length in LENGTHS]
    baselines = [[hosted(job, [], **rule) for job in jobs] for rule in ({}, OWN_STEPS)]
    rows = []
    cases = [(1, None), (3, None), (1, Rung(8, 1)), (1, Rung(16, 1)), (1, Rung(32, 1))]
    for slower, rung in cases:
        run = hosted(GPT, [slower], rung)
        machine = "equal" if slower == 1 else f"{slower} times slower"
        setting = str(rung or RUNGS[0]).removeprefix("rounds of ")
        rows.append([machine, setting, f"{run['loss']:.3f}", *(sooner(run, alone) for alone in baselines)])
    columns = ["second machine", "rounds", "loss", "speed-up over one", "over one with `own_from=8`"]
    return tables.Table(columns, rows, COMMAND, HARDWARE, "one run each")


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # they can triple the time of a step
    logging.disable(logging.INFO)
    warnings.simplefilter("ignore")
    table = rounds()
    whole_runs.keep(RESULTS, {"rounds": asdict(table)})
    print(table.markdown())
    tables.write()


if __name__ == "__main__":
    main()

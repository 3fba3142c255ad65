"""Does a second machine pay off with long rounds, and with different data? It takes about a quarter of an hour on one core.

The jobs and ``DOPT_BENCHMARK_DATA`` are those of ``benchmarks.second_machine``. The clock and the link are simulated.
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
from torch import nn

import lightning_dopt as dopt
from benchmarks import tables
from benchmarks.hosted.loss import runs
from benchmarks.second_machine.jobs import JOBS, Job, small_digits
from benchmarks.second_machine.runs import simulated
from benchmarks.support import whole_runs
from lightning_dopt.outer import BoundedNesterov
from lightning_dopt.sync.ladder import RUNGS, Rung

RESULTS = tables.RESULTS / "payoff.json"
COMMAND = "python -m benchmarks.hosted.payoff"
HARDWARE = "CPU, on a simulated clock"
GPT = replace(JOBS["small_gpt"], steps=1200, rate=1.5e-3)
OWN_STEPS = {"own_from": 8}
DIGIT_RATES = (3e-3, 1e-2, 3e-2)
LENGTHS = (1.7, 1.0, 0.6)
"""The lengths of the runs of one machine, each with a whole schedule, between which its time for a loss is interpolated."""


def hosted(job: Job, slower: Sequence[float], rung: Rung | None = None, **rule: Any) -> dict[str, Any]:
    """Train at a host, with other machines that are slower by these factors."""
    options = rung.options if rung else {}
    plan = partial(dopt.plans.slow_link, outer=BoundedNesterov(**rule), **options)
    # Given rounds stand for a link that carries them in time, whatever the size of the model.
    mbit = runs.MBIT if job.model is GPT.model else 10_000
    with mock.patch.object(dopt.plans, "slow_link", plan), mock.patch.object(runs, "MBIT", mbit):
        found = runs.train(job, [runs.Machine(factor) for factor in slower], job.rate, 0)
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
    cases = [(1, None, {}), (3, None, {}), (3, None, OWN_STEPS)]
    cases += [(1, Rung(interval, 1), {}) for interval in (8, 16, 32)]
    for slower, rung, rule in cases:
        run = hosted(GPT, [slower], rung, **rule)
        machine = "equal" if slower == 1 else f"{slower} times slower"
        setting = str(rung or RUNGS[0]).removeprefix("rounds of ")
        if rule:
            setting += ", `own_from=8`"
        rows.append([machine, setting, f"{run['loss']:.3f}", *(sooner(run, alone) for alone in baselines)])
    columns = ["second machine", "rounds", "loss", "speed-up over one", "over one with `own_from=8`"]
    return tables.Table(columns, rows, f"{COMMAND} rounds", HARDWARE, "one run each")


def pretrained() -> tables.Table:
    """Fine-tune in long rounds, with and without own outer steps."""
    job = replace(JOBS["pythia"], steps=128)
    found = {
        "one machine": hosted(job, []),
        "two, 32 steps in 1 bit": hosted(job, [1], Rung(8, 1)),
        "the same with `own_gain=None`": hosted(job, [1], Rung(8, 1), own_gain=None),
    }
    rows = [[name, f"{run['loss']:.3f}"] for name, run in found.items()]
    return tables.Table(["run", "loss"], rows, f"{COMMAND} pretrained", HARDWARE, "one run each")


def data() -> tables.Table:
    """Give each machine other data."""
    rows = []
    vit = replace(JOBS["vit"], title="a small ViT, five classes a rank", steps=600, sorted_by_target=True)
    rules = ({"control_variates": False}, {}, {"control_variates": True, "corrected": ["*"]})
    for job in (replace(JOBS["non_iid"], steps=900), vit, JOBS["corpora"]):
        losses = [simulated(job, "ddp", 2, job.rate, 0, RUNGS[0])]
        losses += [hosted(job, [1], RUNGS[0], **rule)["loss"] for rule in rules]
        rows.append([job.title, job.steps, *(f"{loss:.3f}" for loss in losses)])
    columns = ["job", "steps", "DDP", "`control_variates=False`", "the default", "in all layers, from the start"]
    return tables.Table(columns, rows, f"{COMMAND} data", HARDWARE, "one run each")


def _perceptron() -> nn.Module:
    return nn.Sequential(nn.Linear(196, 96), nn.ReLU(), nn.Linear(96, 96), nn.ReLU(), nn.Linear(96, 10))


def digits() -> tables.Table:
    """Divide the digits among the machines. DDP and one machine each take their best rate, and hosted runs take DDP's."""
    rows = []
    for machines, steps in ((2, 1600), (5, 1600), (5, 96)):
        job = Job("an MLP", _perceptron, small_digits, 16, steps, DIGIT_RATES[0], sorted_by_target=True)
        alone = min(simulated(job, "ddp", 1, rate, 0, RUNGS[0]) for rate in DIGIT_RATES)
        ddp, rate = min((simulated(job, "ddp", machines, rate, 0, RUNGS[0]), rate) for rate in DIGIT_RATES)
        losses = [alone, ddp]
        for rule in ({}, {"control_variates": True}):
            losses.append(hosted(replace(job, rate=rate), [1] * (machines - 1), RUNGS[0], **rule)["loss"])
        rows.append([machines, steps, *(f"{loss:.3f}" for loss in losses)])
    columns = ["machines", "steps", "one machine with all digits", "DDP", "the default", "`control_variates=True`"]
    return tables.Table(columns, rows, f"{COMMAND} digits", HARDWARE, "one run each")


def main() -> None:
    parts = {part.__name__: part for part in (rounds, pretrained, data, digits)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", default=list(parts), help=", ".join(parts))
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # they can triple the time of a step
    logging.disable(logging.INFO)
    warnings.simplefilter("ignore")
    for name in parser.parse_args().parts:
        table = parts[name]()
        whole_runs.keep(RESULTS, {name: asdict(table)})
        print(table.markdown())
    tables.write()


if __name__ == "__main__":
    main()

"""How much sooner do 2, 4, 8 and 16 hosted machines reach a loss than one? It takes about two hours on one core.

The machines, their protocol and their model are real. The clock is simulated, and the lines carry the bytes of 135M weights.
Each method and number of machines gets the same search for its learning rate on the first seed. An interrupted call continues.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import math
import statistics
import warnings
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cache, partial
from typing import Any

import numpy
import torch
from torch import nn

from benchmarks import tables
from benchmarks.hosted.loss.runs import Machine, Training
from benchmarks.second_machine.jobs import JOBS, Batch, Job
from benchmarks.second_machine.runs import CLIP, model_of
from benchmarks.support import whole_runs
from lightning_dopt.sites import traffic
from tests.support.crowd import Crowd, Network
from tests.support.scaled_runs import HOME, RENTED
from tests.support.virtual_store import run_virtually

RESULTS = tables.RESULTS / "machines.json"
FIGURE = tables.DOCS / "images" / "machines.png"
CONTEXT = 8
MACHINES = (2, 4, 8, 16)
LENGTHS = (0.4, 1, 2.5, 6)
"""Of the runs of one machine, in those of the job. Each has a whole schedule."""
BATCHES = (1, 2, 4, 8)
"""The numbers of batches that one machine tries to accumulate in a step, for each length."""
SEEDS = (0, 1)
FIRST_RATE = 3e-3
"""The search doubles or halves the rate until both neighbors are worse."""


def _model() -> nn.Module:
    """A language model as that of Bengio et al. (2003), with 120,000 weights. Its steps are cheap enough for long runs."""
    layers: list[nn.Module] = [nn.Embedding(256, 16), nn.Flatten()]
    for before, after in ((16 * CONTEXT, 192), (192, 192), (192, 128)):
        layers += [nn.Linear(before, after, bias=False), nn.GELU()]
    return nn.Sequential(*layers, nn.Linear(128, 256))


@cache
def _next_bytes() -> tuple[Batch, Batch]:
    """Each byte of Python's sources as the target of those before it."""
    parts = (inputs.unfold(1, CONTEXT + 1, 2).flatten(0, 1) for inputs, _ in JOBS["small_gpt"].data())
    train, validation = ((windows[:, :-1], windows[:, -1]) for windows in parts)
    return train, validation


JOB = Job("a small language model", _model, _next_bytes, batch_size=16, steps=2048, rate=FIRST_RATE)


def hosted(job: Job, machines: int, rate: float, seed: int, host: tuple[int, int] = RENTED) -> dict[str, Any]:
    """Train at a host with so many Mbit/s, with other machines on home lines."""
    trainings = [Training(job, Machine(), number, rate, seed, machines, Crowd.SECONDS) for number in range(machines)]
    network = Network(sum(weight.numel() for weight in trainings[0].weights.values()), Crowd.WEIGHTS, host)

    async def story() -> None:
        names = ["host", *(f"m{number}" for number in range(1, machines))]
        entries = [
            await each.enter(network.link(name, HOME), name) for each, name in zip(trainings, names, strict=True)
        ]
        for entry in entries:
            entry.founder = "host"
        await asyncio.gather(*(each.train(entry) for each, entry in zip(trainings, entries, strict=True)))

    with network.disk.scaled_rules():
        run_virtually(story())
    host = trainings[0]
    assert all(all(map(torch.equal, each.weights.values(), host.weights.values())) for each in trainings)
    return {"loss": job.validation_loss(host.model), "seconds": host.seconds, "round": host.rounds.most_common(1)[0][0]}


def ddp(job: Job, machines: int, rate: float, seed: int) -> dict[str, Any]:
    """Train on the batches of all machines at once, in the time of one."""
    model = model_of(job, seed)
    optimizer = job.make_optimizer(list(model.parameters()), rate)
    for step, samples in enumerate(torch.cat([job.indices(rank, machines, seed) for rank in range(machines)], 1)):
        for group in optimizer.param_groups:
            group["lr"] = rate * job.factor(step)
        optimizer.zero_grad()
        job.training_loss(model, samples).backward()
        nn.utils.clip_grad_norm_(model.parameters(), CLIP)
        optimizer.step()
    return {"loss": job.validation_loss(model), "seconds": job.steps * Crowd.SECONDS}


def _result(method: str, machines: int, length: float, rate: float, seed: int, batches: int = 1) -> dict[str, Any]:
    name = f"{method} {machines} {length} {rate:g} {seed}"
    if batches > 1:
        name += f" with {batches} batches"
    if name not in whole_runs.read(RESULTS):
        train = {"hosted": hosted, "slow host": partial(hosted, host=(100, 100)), "ddp": ddp}[method]
        job = replace(JOB, steps=round(length * JOB.steps / batches), batch_size=batches * JOB.batch_size)
        found = train(job, machines, rate, seed)
        found["seconds"] *= batches
        whole_runs.keep(RESULTS, {name: {key: round(value, 4) for key, value in found.items()}})
        print(name, found, flush=True)
    return whole_runs.read(RESULTS)[name]


def tuned(method: str, machines: int, length: float = 1, batches: int = 1) -> tuple[float, list[dict[str, Any]]]:
    """Return the best learning rate, and its result for each seed."""

    def loss(rate: float) -> float:
        return float(numpy.nan_to_num(_result(method, machines, length, rate, SEEDS[0], batches)["loss"], nan=math.inf))

    rate = FIRST_RATE
    while (best := min((rate, rate / 2, 2 * rate), key=loss)) != rate:
        rate = best
    return rate, [_result(method, machines, length, rate, seed, batches) for seed in SEEDS]


def baseline(length: float, batches: Sequence[int]) -> list[dict[str, Any]]:
    """Return the results of one machine, with the batch and the learning rate that are best on the first seed."""
    return min((tuned("hosted", 1, length, count)[1] for count in batches), key=lambda runs: runs[0]["loss"])


def sooner(method: str, machines: int, batches: Sequence[int] = BATCHES) -> list[float]:
    """Return for each seed how many times as long one machine takes for the same loss; infinite beyond its longest run."""
    alone = [baseline(length, batches) for length in LENGTHS]
    factors = []
    for seed, run in enumerate(tuned(method, machines)[1]):
        losses = [-runs[seed]["loss"] for runs in alone]
        times = numpy.log([runs[seed]["seconds"] for runs in alone])
        factors.append(math.exp(numpy.interp(-run["loss"], losses, times, -math.inf, math.inf)) / run["seconds"])
    return factors


def forecast(machines: int) -> traffic.RunForecast:
    """Return what ``dopt simulate`` says of these lines."""
    lines = traffic.Lines(*(125_000 * mbit for mbit in (*HOME, *RENTED)), latency=0.15)
    return traffic.forecast(lines, machines, Crowd.WEIGHTS, Crowd.SECONDS)


def _range(factors: list[float]) -> str:
    return " and ".join(f"{factor:.2f}" if math.isfinite(factor) else f"over {LENGTHS[-1]}" for factor in factors)


def _rows() -> Iterator[list[object]]:
    for machines in MACHINES:
        rate, runs = tuned("hosted", machines)
        loss = f"{statistics.mean(run['loss'] for run in runs):.3f}"
        factors = [
            _range(sooner("hosted", machines)),
            _range(sooner("slow host", machines)),
            _range(sooner("hosted", machines, batches=[1])),
            f"{forecast(machines).speedup:.1f}",
            _range(sooner("ddp", machines)),
        ]
        yield [machines, runs[0]["round"], f"{rate:g}", loss, *factors]


def table() -> tables.Table:
    """Return the table of the manual, from the stored runs."""
    columns = [
        "machines",
        "steps in a round",
        "learning rate",
        "loss",
        "speed-up",
        "with a host of 100 Mbit/s",
        "1 Gbit/s, against an untuned batch",
        "forecast of that",
        "DDP without a link",
    ]
    command = "python -m benchmarks.hosted.machines"
    return tables.Table(columns, list(_rows()), command, "CPU, on a simulated clock", "the figures of both seeds")


def draw() -> None:
    """Draw the time to the same loss over the number of machines."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(6.4, 3.8), layout="constrained")
    axes = figure.subplots()
    counts = (1, *MACHINES)
    for method, label, color in (
        ("hosted", "home lines, a host with 1 Gbit/s", "#1b6ca8"),
        ("slow host", "home lines, a host with 100 Mbit/s", "#6a994e"),
        ("ddp", "DDP without a link", "#c1442e"),
    ):
        shares = 100 / numpy.array([[1.0] * len(SEEDS), *(sooner(method, machines) for machines in MACHINES)])
        is_beyond = shares.min(1) == 0
        shares[is_beyond] = math.nan
        axes.plot(counts, shares.mean(1), "o-", color=color, label=label)
        if is_beyond.any():
            bounds = numpy.where(is_beyond, 100 / LENGTHS[-1], math.nan)
            axes.plot(counts, bounds, "v", color=color, fillstyle="none", label=f"{label}: less than this")
        axes.fill_between(counts, shares.min(1), shares.max(1), color=color, alpha=0.2, linewidth=0)
    axes.set_xscale("log")
    axes.set_xticks(counts, map(str, counts))
    axes.minorticks_off()
    axes.set(xlabel="machines", ylabel="time to the same loss, % of one machine", ylim=(0, None))
    axes.legend(frameon=False, title="mean and range of two seeds")
    axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(FIGURE, dpi=130)


def main() -> None:
    """Measure what is missing, and draw."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # they can triple the time of a step
    logging.disable(logging.INFO)
    warnings.simplefilter("ignore")
    print(table().markdown())
    draw()
    tables.write()


if __name__ == "__main__":
    main()

"""The tables of ``docs/_data/results/second_machine.json``."""

from __future__ import annotations

import json
import math
from statistics import mean
from typing import NamedTuple

from benchmarks.second_machine.jobs import JOBS
from benchmarks.tables import RESULTS, Table, stored
from lightning_dopt.sync.ladder import Rung

ROWS = ["small_gpt", "small_gpt:4", "small_gpt:8", "muon", "sgd", "non_iid", "ratings", "regression"]
ROWS += ["vit", "graphs", "words"]
COMMAND = "python -m benchmarks.second_machine"
PLAIN = "slow_link with Nesterov"
"""The baseline for the default rule: the same plan with an outer optimizer of two constants."""


def key(job: str, method: str, ranks: int, rate: float, seed: int, rung: Rung) -> str:
    """Return the name of a run in the file."""
    return f"{job}, {_method(method, rung)}, {ranks}, {rate:g}, {seed}"


def _method(method: str, rung: Rung) -> str:
    return method if method == "ddp" else f"{method} {rung.interval}/{rung.bits}{' early' * rung.early}"


def rung_key(job: str, ranks: int) -> str:
    """Return the name of a job's rung in the file."""
    return f"{job}, rung, {ranks}"


class Row(NamedTuple):
    """The mean losses of a job."""

    title: str
    rung: Rung
    rate: float
    """DDP's best learning rate."""
    alone: float
    ddp: float
    ours: float
    """At DDP's best rate."""
    ours_alone: float | None
    plain: float | None
    """:data:`PLAIN`, at the same rate."""


def seeds(job: str, ranks: int) -> range:
    """Return the seeds of a row."""
    return range(JOBS[job].seeds if ranks == 2 else 1)


def best_rate(job: str, ranks: int) -> float:
    """Return DDP's best learning rate, from the file."""
    results = stored("second_machine")
    runs = [run for run in results if run.startswith(f"{job}, ddp, {ranks}, ") and run.endswith(", 0")]
    return float(min(runs, key=lambda run: results[run]["loss"] or math.inf).split(", ")[3])


def row_of(job: str, ranks: int) -> Row:
    """Return the mean losses of a job, from the file."""
    results = json.loads((RESULTS / "second_machine.json").read_text())
    rung = Rung(**results[rung_key(job, ranks)])

    def losses(method: str, ranks: int) -> dict[float, list[float]]:
        """Return the losses of all seeds by rate; seed 0 comes first."""
        found: dict[float, list[float]] = {}
        for run, result in sorted(results.items()):
            if run.startswith(f"{job}, {_method(method, rung)}, {ranks}, "):
                found.setdefault(float(run.split(", ")[3]), []).append(result["loss"] or math.inf)
        return found

    alone, ddp, ours = losses("ddp", 1), losses("ddp", ranks), losses("slow_link", ranks)
    alone_rate = best_rate(job, 1)
    rate = best_rate(job, ranks)
    single = losses("slow_link", 1).get(alone_rate) if ranks == 2 else None
    plain = losses(PLAIN, ranks).get(rate)
    return Row(
        JOBS[job].title + (f", {ranks} ranks" if ranks != 2 else ""),
        rung,
        rate,
        mean(alone[alone_rate]),
        mean(ddp[rate]),
        mean(ours[rate]),
        mean(single) if single else None,
        mean(plain) if plain else None,
    )


def _jobs(unseen: bool) -> Table:
    rows: list[list[object]] = []
    for name in ROWS:
        job, _, count = name.partition(":")
        if JOBS[job].unseen != unseen:
            continue
        ranks = int(count or 2)
        row = row_of(job, ranks)
        losses = [f"{loss:#.4g}" for loss in (row.alone, row.ddp, row.ours)]
        single = None if row.ours_alone is None else f"{row.ours_alone:#.4g}"
        plain = None if row.plain is None else f"{row.plain:#.4g} ({row.plain / row.ours - 1:+.1%})"
        setting = f"{row.rung.options['sync_every']} / {row.rung.overlap} / {row.rung.bits}"
        against = f"{row.ours / row.ddp - 1:+.1%}"
        kept = f"{(row.alone - row.ours) / (row.alone - row.ddp):.0%}"
        rows.append([row.title, len(seeds(job, ranks)), setting, *losses, against, kept, plain, single])
    columns = ["job", "seeds", "round / overlap / bits", "one machine", "DDP", "`slow_link`", "against DDP"]
    columns += ["share of DDP's gain", "with plain Nesterov", "one machine with `slow_link`"]
    return Table(columns, rows, COMMAND, "CPU", "means over the seeds")


def chosen() -> Table:
    """The final validation losses of the jobs on which the defaults were chosen, or that explain where they fall short.

    Each job trains for the same number of steps with the same batch on each rank, so two ranks see twice the samples of one.
    One machine and DDP have the best of at least three learning rates, a factor of two apart, with a worse one on each side.
    ``slow_link`` has DDP's learning rate, and the rounds and bits that fit 20 Mbit/s and this processor.

    "Share of DDP's gain" is 0 % at the loss of one machine, and 100 % at that of DDP. Where ``slow_link`` on two ranks ends more
    than 1 % below DDP, the last column shows one machine with the same outer step. "With plain Nesterov" is
    ``slow_link(outer=Nesterov(0.7, 0.7))`` at the same learning rate, with its difference from the default rule.

    The jobs start from random weights. One or two ranks run through a Trainer; four and eight are simulated. A tenth of the
    steps warm up, and a cosine follows. Gradients are clipped at 1. Unless a row says otherwise, the optimizer is AdamW with a
    weight decay of 0.1 and a beta2 of 0.95. ``benchmarks/second_machine/jobs.py`` has models, batches and steps.

    The GPT learns bytes of Python's standard library, and the images are from CIFAR-10 (Krizhevsky, 2009). The data of the
    recommender and the regression are generated. The seeds of the regression differ by 15 %, so small differences in that row
    mean nothing.
    """
    return _jobs(unseen=False)


def unseen() -> Table:
    """The jobs that had no part in choosing the defaults. ``second_machine_chosen`` has the method.

    The word vectors learn Tiny Shakespeare, and the data of the graph network are generated. Longer steps for tables close most
    of the recommender's gap to DDP, but little of that of the word vectors.
    """
    return _jobs(unseen=True)

"""The tables of ``docs/_data/results/second_machine.json``."""

from __future__ import annotations

import math
from statistics import mean
from typing import NamedTuple

from benchmarks.second_machine.jobs import JOBS
from benchmarks.tables import Table, stored
from lightning_dopt.ladder import Rung

ROWS = ["gpt", "small_gpt", "resnet", "sgd", "non_iid", "muon", "whole", "llama", "small_gpt:4", "small_gpt:8"]
ROWS += ["long_gpt", "pythia", "lora", "vit"]
COMMAND = "python -m benchmarks.second_machine"


def key(job: str, method: str, ranks: int, rate: float, seed: int, rung: Rung) -> str:
    """Return the name of a run in the file."""
    return f"{job}, {_method(method, rung)}, {ranks}, {rate:g}, {seed}"


def _method(method: str, rung: Rung) -> str:
    return method if method == "ddp" else f"{method} {rung.turn}/{rung.bits}{' early' * rung.early}"


def rung_key(job: str, ranks: int) -> str:
    """Return the name of a job's rung in the file."""
    return f"{job}, rung, {ranks}"


class Row(NamedTuple):
    """The mean losses of a job."""

    title: str
    rung: Rung
    alone: float
    ddp: float
    ours: float
    """At DDP's best rate."""
    tuned: str
    """At its own best rate, with that as a multiple of DDP's."""
    half_and_twice: str
    ours_alone: float | None


def _row(name: str) -> Row:
    job, _, count = name.partition(":")
    ranks, results = int(count or 2), stored("second_machine")
    rung = Rung(**results[rung_key(job, ranks)])

    def losses(method: str, ranks: int) -> dict[float, list[float]]:
        """Return the losses of all seeds by rate; seed 0 comes first."""
        found: dict[float, list[float]] = {}
        for run, result in sorted(results.items()):
            if run.startswith(f"{job}, {_method(method, rung)}, {ranks}, "):
                found.setdefault(float(run.split(", ")[3]), []).append(result["loss"] or math.inf)
        return found

    alone, ddp, ours = losses("ddp", 1), losses("ddp", ranks), losses("slow_link", ranks)
    alone_rate, rate, own_rate = (min(runs, key=lambda rate: runs[rate][0]) for runs in (alone, ddp, ours))
    single = losses("slow_link", 1).get(alone_rate) if ranks == 2 else None
    return Row(
        JOBS[job].title + (f", {ranks} ranks" if count else ""),
        rung,
        mean(alone[alone_rate]),
        mean(ddp[rate]),
        mean(ours[rate]),
        f"{mean(ours[own_rate]):.3f} ({own_rate / rate:g})",
        ", ".join(f"{ours[other][0] / ddp[other][0] - 1:+.1%}" for other in (rate / 2, rate * 2)),
        mean(single) if single else None,
    )


def _table(columns: list[str], rows: list[list[object]]) -> Table:
    spread = (
        "the mean of six seeds for the ResNet, "
        "of three for the smaller GPT on two ranks, the ViT and the ConvNets, else one seed"
    )
    return Table(columns, rows, COMMAND, "CPU", spread)


def _jobs(unseen: bool) -> Table:
    rows = []
    for row in (_row(name) for name in ROWS if JOBS[name.partition(":")[0]].unseen == unseen):
        losses = [f"{loss:.3f}" for loss in (row.alone, row.ddp, row.ours)]
        single = None if row.ours_alone is None else f"{row.ours_alone:.3f}"
        setting = f"{row.rung.options['sync_every']} / {row.rung.overlap} / {row.rung.bits}"
        rows.append(
            [row.title, setting, *losses, f"{row.ours / row.ddp - 1:+.1%}", row.tuned, row.half_and_twice, single]
        )
    columns = ["job", "round / overlap / bits", "one machine", "DDP", "`slow_link`", "against DDP", "at its best rate"]
    return _table([*columns, "against DDP at half and twice the rate", "one machine with `slow_link`"], rows)


def chosen() -> Table:
    """The jobs on which the defaults were chosen."""
    return _jobs(unseen=False)


def unseen() -> Table:
    """The other jobs."""
    return _jobs(unseen=True)


def headline() -> Table:
    """For the README: each model once, on two ranks."""
    rows = [_row(name) for name in ("gpt", "llama", "resnet", "vit", "lora", "whole")]
    cells = [[row.title, *(f"{loss:.3f}" for loss in (row.alone, row.ddp, row.ours, row.ours_alone))] for row in rows]
    columns = ["validation loss", "one machine", "two, DDP", "two, `slow_link`", "one, `slow_link`"]
    return Table(columns, cells, COMMAND, "CPU", "one seed; the mean of six for the ResNet, of three for the ViT")

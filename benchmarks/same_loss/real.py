"""``python -m benchmarks.same_loss.real``: the time to the same loss of the wide Llama, with the step times of real ranks.

Four Trainers run over gloo behind the links of ``dopt slow``. Computing is a sleep, but encoding is real. It needs a quiet machine,
and times the cells that ``docs/_data/results/same_loss_real.json`` lacks. Then it trains the settings that our methods have chosen.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import subprocess
import sys
import tempfile
from collections import defaultdict
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import torch

from benchmarks import tables
from benchmarks.same_loss import cells, methods
from benchmarks.same_loss.cells import WIDE, Timed
from benchmarks.same_loss.clock import Place, link_of
from benchmarks.same_loss.jobs import JOBS, Job, shapes_of
from benchmarks.same_loss.methods import FREE, TITLES, Option
from benchmarks.strategies.replica.node import STEP_SECONDS
from benchmarks.support import ranks, whole_runs
from lightning_dopt.engine.codec_ladder import CODECS
from lightning_dopt.sync.ladder import FRAGMENTS, Rung

FILE = tables.RESULTS / "same_loss_real.json"
(JOB,) = WIDE.jobs
SLOWEST = {"ddp": 4, "fp16": 4, "powersgd": 64, "adaptive": 64, "slow_link": 16, "fast_gossip": 4}
"""The last link of each method."""
_CLOSE = 1.6
"""The hook runs with each setting that takes at most so many times as long as its best one, by the clock."""


@dataclass(frozen=True)
class Cell:
    """A method on a link, with the option that the clock has chosen."""

    link: float
    method: str
    option: Option

    @property
    def key(self) -> str:
        """That of its result."""
        return f"{self.link:g}: {self.option.setting.name if self.method == 'powersgd' else self.method}"

    @property
    def emulated_link(self) -> float:
        """CPUs multiply slowly in fp16, so the PowerSGD hook sends float32 over a link that is twice as fast."""
        return self.link / 2 if self.method == "powersgd" else self.link

    def for_node(self) -> dict[str, Any]:
        """Return what the ranks must know."""
        setting = self.option.setting
        rank = int(setting.method.split()[-1]) if self.method == "powersgd" else None
        return {"method": self.method, "rank": rank, "accumulated": setting.accumulated}


def all_cells() -> list[Cell]:
    """Return the cells of all links."""
    found = []
    for place, (method, slowest) in itertools.product(WIDE.places.values(), SLOWEST.items()):
        if place.link <= slowest:
            found += [Cell(place.link, method, option) for option in _candidates(place, method)]
    return found


def _candidates(place: Place, method: str) -> list[Option]:
    if method not in FREE:
        return methods.options(JOBS[JOB], place)[method]
    best, *others = cells.tried(JOB, place, method)
    close = [each for each in others if method == "powersgd" and each.time <= _CLOSE * best.time]
    return [each.option for each in (best, *close)]


def on_nodes(job: Job, link: float, for_nodes: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Run cells one after the other on the machines of a job, and return their results."""
    shapes = shapes_of(job)
    start = ranks.behind_links(job.machines, link_of(shapes, link * STEP_SECONDS).mbit)
    given = {"shapes": list(shapes.values()), "cells": for_nodes}
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "given").write_text(json.dumps(given))
        command = [*start, sys.executable, "-m", "benchmarks.same_loss.node", folder]
        subprocess.run(command, check=True, env=os.environ | {"OMP_NUM_THREADS": "1"})
        return [json.loads(Path(folder, str(k)).read_text()) for k in range(len(for_nodes))]


def _time(link: float, together: list[Cell]) -> None:
    results = on_nodes(JOBS[JOB], link, [cell.for_node() for cell in together])
    whole_runs.keep(FILE, {cell.key: result for cell, result in zip(together, results, strict=True)})


def _on_real_ranks(cell: Cell, runs_of: cells.RunsOf = cells.stored) -> Timed:
    """Return the steps of the setting that the ranks have run, with their time of a step."""
    result = whole_runs.read(FILE)[cell.key]
    choice, option = result["choice"], cell.option
    if cell.method == "adaptive":
        option = methods.compressed(CODECS[choice])
    if cell.method == "slow_link":
        interval = choice["sync_every"] // FRAGMENTS
        option = methods.slow_link(Rung(interval, choice["bits"], early=choice["overlap"] < interval))
    return Timed(option, runs_of(JOB, option.setting), result["step"])


def fastest(link: float) -> dict[str, Timed]:
    """Return the best setting of each method on real ranks."""
    timed = [(cell.method, _on_real_ranks(cell)) for cell in all_cells() if cell.link == link]
    best: dict[str, Timed] = {}
    for method, each in timed:
        best[method] = min(best.get(method, each), each, key=lambda one: one.time)
    return best


def table() -> tables.Table:
    """The time of a step and of the run, on real ranks and by the clock."""
    rows = []
    for place in WIDE.places.values():
        real = fastest(place.link)
        free = min(each.time for method, each in real.items() if method in FREE)
        for method, each in real.items():
            modelled = replace(each, step_time=each.option.step_time(JOBS[JOB], place))
            setting = each.option.setting.name.removeprefix("slow_link, ")
            is_chosen = method in ("powersgd", "adaptive", "slow_link")
            steps = f"{each.step_time:.2f} ({modelled.step_time:.2f})"
            times = f"{each.time / free:.2f} ({modelled.time / cells.free_time(JOB, place):.2f})"
            rows.append([f"{place.link:g}", TITLES[method], setting if is_chosen else None, steps, times])
    columns = ["link", "method", "setting", "a step", "time to the loss"]
    spread = "steps are means of three seeds, and the time of a step is that of one run"
    return tables.Table(columns, rows, "python -m benchmarks.same_loss.real", "2 CPU cores for all ranks", spread)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only-times", action="store_true", help="train nothing, and draw nothing")
    given = parser.parse_args()
    torch.set_num_threads(1)
    by_link = defaultdict(list)
    for cell in all_cells():
        if cell.key not in whole_runs.read(FILE):
            by_link[cell.emulated_link].append(cell)
    for link, together in by_link.items():
        _time(link, together)
    if not given.only_times:
        for cell in all_cells():
            _on_real_ranks(cell, cells.trained)
        (tables.RESULTS / "same_loss_real_table.json").write_text(json.dumps(asdict(table()), indent=1) + "\n")
        tables.write([tables.DOCS / "measurements" / "same_loss.md"])


if __name__ == "__main__":
    main()

"""``python -m benchmarks.same_loss.real``: the clock beside real ranks, in one cell for each method.

Four Trainers run over gloo behind the links of ``dopt slow``. Computing is a sleep, but encoding is real. It needs a quiet machine.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import subprocess
import sys
import tempfile
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import lightning as L  # noqa: N812
import torch

import lightning_dopt as dopt
from benchmarks import tables
from benchmarks.same_loss.clock import link_of, step_time
from benchmarks.same_loss.jobs import MACHINES
from benchmarks.same_loss.methods import DDP, adaptive_codec
from benchmarks.strategies.replica import node
from benchmarks.support import ranks
from lightning_dopt import plans
from lightning_dopt.sync.ladder import RUNGS
from lightning_dopt.sync.short_rounds import SHORT

MODULE = "benchmarks.same_loss.real"
SHAPES = {str(layer): (node.WIDTH, node.WIDTH) for layer in range(node.LAYERS)}
UNTIMED, TIMED, SETTLING = 4, 8, 36
"""Passes. The last replaces the first for a method that chooses its codec."""


@dataclass(frozen=True)
class Cell:
    """A method on a link.

    Attributes:
        title: Name in the table.
        link: The passes that a model takes on it.
        plan: The clock times its messages.
        name: The method of :mod:`.node` that real ranks run; without one they run the plan.
        accumulated: Passes in an optimizer step.
    """

    title: str
    link: float
    plan: dopt.Plan
    name: str = ""
    accumulated: int = 1


CELLS = (
    Cell("DDP", 1, DDP, "ddp"),
    Cell("fp16 hook", 1, plans.compressed_ddp(dopt.FP16()), "fp16_hook"),
    Cell('`"gossip"`', 1, plans.gossip(order="awc"), "gossip"),
    Cell('`"slow_link"`, rounds of 4', 1, plans.slow_link(**SHORT.options)),
    Cell('`"slow_link"`, rounds of 8', 4, plans.slow_link(**RUNGS[0].options)),
    Cell("DDP, 4 passes", 4, DDP, "ddp", accumulated=4),
    Cell("PowerSGD hook, rank 4 in float32", 4, plans.powersgd(4), "powersgd_hook"),
    Cell("gradients in 8 bits", 4, plans.compressed_ddp(dopt.Int8())),
    Cell("gradients in 4 bits", 4, plans.compressed_ddp(dopt.Int4())),
    Cell('`"fast_gossip"`', 4, plans.fast_gossip(order="awc"), "fast_gossip"),
    Cell("PowerSGD hook, rank 4 in float32", 16, plans.powersgd(4), "powersgd_hook"),
    *(
        Cell('`"adaptive_ddp"`', link, plans.compressed_ddp(adaptive_codec(SHAPES, link)), "adaptive_ddp")
        for link in (1, 4, 16, 64)
    ),
)


def _fit(number: int, folder: Path) -> None:
    cell = CELLS[number]
    port = int(os.environ["MASTER_PORT"]) + number
    os.environ.update(MASTER_PORT=str(port), LOCAL_RANK="0", LOCAL_WORLD_SIZE="1", GLOO_SOCKET_IFNAME="eth0")
    torch.manual_seed(0)
    network = node.Network(cell.name)
    untimed = SETTLING if cell.name == "adaptive_ddp" else UNTIMED
    trainer = L.Trainer(
        accelerator="cpu",
        devices=1,
        num_nodes=MACHINES,
        strategy=node._strategy(cell.name) if cell.name else dopt.ReplicaStrategy(plan=cell.plan),
        accumulate_grad_batches=cell.accumulated,
        max_steps=(untimed + TIMED) // cell.accumulated + 1,
        barebones=True,
    )
    samples: Any = torch.randn(1024, node.WIDTH)
    trainer.fit(network, torch.utils.data.DataLoader(samples, 2))
    if trainer.is_global_zero:
        seconds = network.marks[untimed + TIMED][0] - network.marks[untimed][0]
        (folder / str(number)).write_text(str(cell.accumulated * seconds / TIMED / node.STEP_SECONDS))


def _as_machine(link: float, folder: Path) -> None:
    """Fork for each cell, so that torch is imported once."""
    for number, cell in enumerate(CELLS):
        if cell.link == link:
            process = multiprocessing.get_context("fork").Process(target=_fit, args=(number, folder))
            process.start()
            process.join()
            if process.exitcode:
                raise SystemExit(f"{cell.title} has failed")


def _measure(folder: str) -> tables.Table:
    for link in sorted({cell.link for cell in CELLS}):
        start = ranks.behind_links(MACHINES, link_of(SHAPES, link * node.STEP_SECONDS).mbit)
        command = [*start, sys.executable, "-m", MODULE, f"--link={link}", f"--folder={folder}"]
        subprocess.run(command, check=True, env=os.environ | {"OMP_NUM_THREADS": "1"})
    rows = []
    for number, cell in enumerate(CELLS):
        modelled = step_time(cell.plan, SHAPES, cell.link, cell.accumulated)
        real = float(Path(folder, str(number)).read_text())
        rows.append([cell.title, cell.link, f"{modelled:.2f}", f"{real:.2f}", f"{real / modelled:.2f}"])
    columns = ["method", "steps that sending the model takes", "clock", "real ranks", "ratio"]
    hardware = f"{os.cpu_count()} CPU cores for all ranks"
    return tables.Table(columns, rows, f"python -m {MODULE}", hardware, f"one run of {TIMED} timed passes")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--link", type=float, help=argparse.SUPPRESS)
    parser.add_argument("--folder", type=Path, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.folder:
        _as_machine(given.link, given.folder)
        return
    with tempfile.TemporaryDirectory() as folder:
        table = _measure(folder)
    print(table.markdown())
    (tables.RESULTS / "same_loss_clock.json").write_text(json.dumps(asdict(table), indent=1) + "\n")
    tables.write([tables.DOCS / "measurements" / "same_loss.md"])


if __name__ == "__main__":
    main()

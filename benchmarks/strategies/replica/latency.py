"""``python -m benchmarks.strategies.replica.latency``: the time of a step on real ranks that are far apart.

Four Trainers run over gloo behind the links of ``dopt slow``, without a limit on bandwidth. Computing is a sleep, but encoding
is real. It takes about twenty minutes, and needs a quiet machine.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import subprocess
import sys
import tempfile
from dataclasses import asdict
from pathlib import Path
from typing import Any

import lightning as L  # noqa: N812
import torch
from torch import Tensor, nn

import lightning_dopt as dopt
from benchmarks import tables
from benchmarks.strategies.replica import node
from benchmarks.support import ranks
from lightning_dopt.engine.forecast import forecast

MODULE = "benchmarks.strategies.replica.latency"
RANKS, WIDTH, STEP_SECONDS = 4, 32, 0.3
"""The model is so small that only the latency counts."""
PLACES = [(devices, round_trip) for devices in (1, 2) for round_trip in (0, 50, 200)]
"""The devices of a node, and the milliseconds of a round trip."""
OF_TORCH = {"ddp": "DDP", "fp16_hook": "DDP, fp16 hook", "powersgd_hook": "DDP, PowerSGD hook"}
OURS = {
    "pooled": '`"pooled"`',
    "library": '`"slow_link"`, with batch norm, `max_time` and eight values with `sync_dist=True`',
    "slow_link": '`"slow_link"`',
}
UNTIMED, TIMED = 16, 48
"""Steps of our methods. The timed ones include a row of the log, and an average of the buffers."""


class Library(node.Network):
    """Has habits of public projects."""

    def __init__(self, method: str) -> None:
        super().__init__(method)
        self.norm = nn.BatchNorm1d(WIDTH)

    def training_step(self, batch: Tensor) -> Any:
        loss = self(self.norm(batch))
        self.log_dict({f"part{k}": k * loss for k in range(8)}, sync_dist=True)
        return loss


def _rank(method: str, place: dict[str, int], folder: Path) -> None:
    os.environ.update({name: str(value) for name, value in place.items()}, GLOO_SOCKET_IFNAME="eth0")
    node.WIDTH = WIDTH
    node.STEP_SECONDS = STEP_SECONDS
    torch.manual_seed(0)
    is_library = method == "library"
    network = Library(method) if is_library else node.Network(method)
    untimed, timed = (UNTIMED, TIMED) if method in OURS else (node.UNTIMED, node.TIMED)
    trainer = L.Trainer(
        accelerator="cpu",
        devices=place["LOCAL_WORLD_SIZE"],
        num_nodes=RANKS // place["LOCAL_WORLD_SIZE"],
        strategy="slow_link" if is_library else node._strategy(method),
        max_steps=untimed + timed + 1,
        max_time={"days": 1} if is_library else None,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    samples: Any = torch.randn(4096, WIDTH)
    trainer.fit(network, torch.utils.data.DataLoader(samples, 8))
    if trainer.is_global_zero:
        seconds = network.marks[-1][0] - network.marks[untimed][0]
        (folder / method).write_text(f"{seconds / timed / STEP_SECONDS:.2f}")


def _as_node(devices: int, folder: Path) -> None:
    """Fork the ranks for each method, so that torch is imported once."""
    first_rank = devices * int(os.environ["RANK"])
    for port, method in enumerate(OF_TORCH | OURS, int(os.environ["MASTER_PORT"])):
        common = {"WORLD_SIZE": RANKS, "LOCAL_WORLD_SIZE": devices, "MASTER_PORT": port}
        processes = []
        for device in range(devices):
            place = common | {"RANK": first_rank + device, "LOCAL_RANK": device}
            processes.append(multiprocessing.get_context("fork").Process(target=_rank, args=(method, place, folder)))
            processes[-1].start()
        for process in processes:
            process.join()
            if process.exitcode:
                raise SystemExit(f"{method} has failed")


def _forecast(devices: int, round_trip: int) -> str:
    shapes = {str(layer): (WIDTH, WIDTH) for layer in range(node.LAYERS)}
    plan = dopt.plans.slow_link(within=devices)
    link = dopt.Link(ms=round_trip / 2)
    short, long = (
        forecast(plan, RANKS, shapes, steps, link, STEP_SECONDS, devices=devices).seconds
        for steps in (UNTIMED, UNTIMED + TIMED)
    )
    return f"{(long - short) / TIMED / STEP_SECONDS:.2f}"


def _column(devices: int, round_trip: int) -> list[str]:
    with tempfile.TemporaryDirectory() as folder:
        start = ranks.behind_links(RANKS // devices, 0.0, round_trip / 2)
        command = [*start, sys.executable, "-m", MODULE, f"--devices={devices}", f"--folder={folder}"]
        subprocess.run(command, check=True, env=os.environ | {"OMP_NUM_THREADS": "1"})
        return [*(Path(folder, method).read_text() for method in OF_TORCH | OURS), _forecast(devices, round_trip)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--devices", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--folder", type=Path, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.folder:
        _as_node(given.devices, given.folder)
        return
    titles = [*(OF_TORCH | OURS).values(), 'the forecast for `"slow_link"`']
    table = tables.Table(
        ["nodes × devices, round trip", *(f"{RANKS // devices} × {devices}, {ms} ms" for devices, ms in PLACES)],  # noqa: RUF001
        list(zip(titles, *(_column(*place) for place in PLACES), strict=True)),
        f"python -m {MODULE}",
        f"{os.cpu_count()} CPU cores for all ranks",
        f"one run, with {TIMED} timed steps for our methods and {node.TIMED} for DDP",
    )
    print(table.markdown())
    (tables.RESULTS / "latency.json").write_text(json.dumps(asdict(table), indent=1) + "\n")
    tables.write(tables.pages())


if __name__ == "__main__":
    main()

"""``python -m benchmarks.lowrank.grass``: memory and processor time of Grass, next to GaLore and dense AdamW.

One process trains a stack of wide feed-forward blocks. Memory is the peak of all live tensors, from the model's creation on, so it
includes the steps that select rows. Times are medians over the steps that do not.
"""

from __future__ import annotations

import argparse
import json
import statistics
import time
from collections.abc import Callable
from pathlib import Path

import torch
from torch import nn

from benchmarks.engine.scale.allocations import Allocations
from lightning_dopt import lowrank, optim

METHODS = ("dense AdamW", "optim.GaLore", "optim.Grass", "lowrank.Grass")


def stepper(method: str, width: int, blocks: int, tokens: int, rank: int) -> Callable[[bool], None]:
    """Create model and optimizer, and return a function that takes a step; its argument says whether rows are selected."""
    torch.manual_seed(0)
    layers = [nn.Sequential(nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)) for _ in range(blocks)]
    model, x = nn.Sequential(*layers), torch.randn(tokens, width)
    converted = method == "lowrank.Grass"
    if converted:
        lowrank.convert(model, "grass", "", rank=rank)
    trained = [p for p in model.parameters() if p.requires_grad]
    projected = {"optim.GaLore": optim.GaLore, "optim.Grass": optim.Grass}.get(method)
    optimizer = projected(trained, 1e-4, rank) if projected else torch.optim.AdamW(trained, 1e-4, fused=True)

    def step(selects: bool) -> None:
        if converted and selects:
            lowrank.Grass.measure(model)
        hidden = x
        for layer in model:
            hidden = hidden + layer(hidden)
        hidden.square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if converted and selects:
            lowrank.Grass.select(model, [optimizer])

    return step


def peak_bytes(method: str, *sizes: int) -> int:
    """Return the peak of three steps. In the last one ``lowrank.Grass`` selects again, while it has moments."""
    with Allocations() as allocations:
        step = stepper(method, *sizes)
        for selects in (True, False, True):
            step(selects)
    return allocations.peak["cpu"]


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.lowrank.grass", description=__doc__)
    for name, default in {"width": 384, "blocks": 6, "tokens": 256, "rank": 24, "steps": 7}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--json", type=Path, help="a file for the table")
    given = parser.parse_args()
    torch.set_num_threads(1)
    sizes = given.width, given.blocks, given.tokens, given.rank
    peaks = {method: peak_bytes(method, *sizes) for method in METHODS}
    steps = {method: stepper(method, *sizes) for method in METHODS}
    seconds: dict[str, list[float]] = {method: [] for method in METHODS}
    for number in range(given.steps + 1):  # in turns, so that all see the same load
        for method, step in steps.items():
            began = time.process_time()
            step(number == 0)
            seconds[method].append(time.process_time() - began)
    medians = {method: statistics.median(times[1:]) for method, times in seconds.items()}
    columns = ["method", "peak MB", "of dense", "processor ms per step", "of dense", "first step, ms"]
    rows = [
        [
            f"`{method}`" if "." in method else method,
            f"{peaks[method] / 1e6:.0f}",
            f"{peaks[method] / peaks[METHODS[0]]:.2f}",
            f"{1e3 * medians[method]:.0f}",
            f"{medians[method] / medians[METHODS[0]]:.2f}",
            f"{1e3 * seconds[method][0]:.0f}",
        ]
        for method in METHODS
    ]
    for row in (columns, *rows):
        print(*(f"{cell:>22}" for cell in row))
    if given.json:
        origin = {
            "command": "python -m benchmarks.lowrank.grass",
            "hardware": "one thread of 2 CPU cores, shared with other work",
        }
        table = {
            "columns": columns,
            "rows": rows,
            **origin,
            "spread": f"median of {given.steps} steps; memory is exact",
        }
        given.json.write_text(json.dumps(table, indent=1) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()

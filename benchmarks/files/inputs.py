"""Processor time and memory of readers and forecasts at a usual size and at ten times that, and of refusals."""

from __future__ import annotations

import argparse
import contextlib
import io
import json
import multiprocessing
import os
import re
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from lightning_dopt.recipes.llm import TextFolder, TokenFiles

from lightning_dopt import cli
from lightning_dopt.cli.report_page import runs
from lightning_dopt.topology import FromFile

Work = Callable[[], object]
MODEL = "model: lightning.pytorch.demos.boring_classes.BoringModel\n"


def dopt(line: str, status: int = 0) -> None:
    ended: object = 0
    try:
        with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()):
            cli.main(line.split())
    except SystemExit as end:
        ended = end.code or 0
    assert ended == status, line


def command(line: str) -> Callable[[int], Work]:
    return lambda size: partial(dopt, line.format(size))


def configuration(text: str, status: int = 0) -> Work:
    Path("a.yaml").write_text(text)
    return partial(dopt, "fit -c a.yaml --print_config", status)


def graph_in_configuration(ranks: int) -> Work:
    links = [[(k - 1) % ranks, (k + 1) % ranks] for k in range(ranks)]
    topology = {"name": "FromAdjacency", "links": links}
    return configuration(MODEL + f"trainer: {json.dumps({'strategy': {'name': 'gossip', 'topology': topology}})}")


def log(rows: int) -> Work:
    lines = (f"{1000 * k},0,{k},{1 / (k + 1)},\n" for k in range(rows))
    Path("metrics.csv").write_text("comm/bytes,epoch,step,train_loss,val_loss\n" + "".join(lines))
    return partial(runs, [Path()])


def edges(count: int) -> Work:
    Path("a.txt").write_text("".join(f"{k} {(k + 1) % count}\n" for k in range(count)))
    return partial(FromFile, "a.txt")


def matrix(cells: int) -> Work:
    np.savetxt("a.csv", 1 - np.eye(round(cells**0.5)), "%d", ",")
    return partial(FromFile, "a.csv")


def text(size: int) -> Work:
    Path("a.txt").write_bytes(b"A line of the book\r\n" * (size // 20))
    return partial(TextFolder("a.txt").setup, "fit")


def tokens(count: int) -> Work:
    np.resize(np.arange(50_000, dtype="uint16"), count).tofile("a.bin")
    return partial(TokenFiles("a.bin", "a.bin").setup, "fit")


GROWTH: dict[str, tuple[int, Callable[[int], Work]]] = {
    "configuration: ranks of a graph in it": (500, graph_in_configuration),
    "`metrics.csv`: rows": (20_000, log),
    "list of edges: edges": (5000, edges),
    "matrix: cells": (65_536, matrix),
    "`TextFolder`: bytes": (10**7, text),
    "`TokenFiles`: tokens": (10**7, tokens),
    "`simulate slow_link`: ranks": (32, command("simulate slow_link -n {}")),
    "`simulate diloco`: steps": (3000, command("simulate diloco --steps {}")),
    "`describe gossip`: ranks": (200, command("describe gossip -n {}")),
    "`tune`: ranks": (10_000, command("tune --mbit 20 -n {}")),
}
ALIASES = "a0: &a0 x\n" + "".join(f"a{k + 1}: &a{k + 1} [{f'*a{k}, ' * 9}]\n" for k in range(12))
REFUSALS: dict[str, Callable[[], Work]] = {
    "configuration of 100 MB": lambda: configuration("#" * 10**8, 2),
    "a million levels": lambda: configuration("[" * 10**6, 2),
    "aliases for 9^12 values": lambda: configuration(ALIASES, 2),
    "`simulate diloco -n 1e9`": lambda: partial(dopt, "simulate diloco -n 1e9", 2),
    "`describe diloco --steps 1e15`": lambda: partial(dopt, "describe diloco --steps 1e15", 2),
    "`simulate qsr --lr 0.01 --steps 1e9`": lambda: partial(dopt, "simulate qsr --lr 0.01 --steps 1e9", 2),
}


def megabytes(name: str) -> float:
    return int(re.findall(rf"{name}:\s+(\d+)", Path("/proc/self/status").read_text())[0]) / 1000


def cost(work: Work) -> list[str]:
    """Processor seconds and the rise of resident memory, in a fork that has the imports done."""
    context = multiprocessing.get_context("fork")
    results: Any = context.SimpleQueue()

    def run() -> None:
        resident, start = megabytes("VmRSS"), time.process_time()
        work()
        results.put([f"{time.process_time() - start:.2f}", f"{megabytes('VmHWM') - resident:.0f}"])

    child = context.Process(target=run)
    child.start()
    child.join()
    assert child.exitcode == 0
    return results.get()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--output", type=Path, default=Path("docs/_data/results/inputs.json"))
    parser.add_argument("--hardware", default=f"{os.cpu_count()} virtual CPU cores")
    given = parser.parse_args()
    output, start = given.output.resolve(), Path.cwd()
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        growth = [
            [name, f"{size:,}", *cost(make(size)), *cost(make(10 * size))] for name, (size, make) in GROWTH.items()
        ]
        refusals = [[name, *cost(make())] for name, make in REFUSALS.items()]
        os.chdir(start)
    method = {"command": "python -m benchmarks.files.inputs", "hardware": given.hardware, "spread": "one run each"}
    columns = ["input", "usual size", "processor s", "MB more", "at ten times: processor s", "MB more"]
    tables = {
        "growth": {**method, "columns": columns, "rows": growth},
        "refusals": {**method, "columns": ["refused input", "processor s", "MB more"], "rows": refusals},
    }
    output.write_text(json.dumps(tables, indent=1) + "\n")
    print("\n".join(" | ".join(row) for row in growth + refusals))


if __name__ == "__main__":
    main()

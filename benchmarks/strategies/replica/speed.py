"""``python -m benchmarks.strategies.replica.speed [METHOD ...]``: the bytes that leave a server, and the time of a step.

Real ranks run over gloo behind the links of ``dopt slow``. Computing is a sleep.
It needs a quiet machine, and ``pip install decent-dp``.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import lightning_dopt as dopt
from benchmarks import tables
from benchmarks.strategies.replica import node
from benchmarks.support import ranks
from lightning_dopt.engine.forecast import forecast, square_layers

LAYOUTS = {(4, 1): (1, 4), (2, 4): (1,)}
"""For so many servers with so many devices each, the steps that one model takes on the link."""
METHODS = {
    "ddp": "DDP",
    "fp16_hook": "DDP with torch's fp16 hook",
    "powersgd_hook": "DDP with torch's PowerSGD hook",
    "decent_dp": "Decent-DP",
    "two_levels": "exact all-reduce in two levels",
    "two_levels_fp16": "the same in fp16",
    "gossip": '`"gossip"`',
    "compressed_ddp": '`"compressed_ddp"`',
    "int4": "the same with `Int4()`",
    "powersgd": "`plans.powersgd()`",
    "slow_link": '`"slow_link"`',
    "pooled": '`"pooled"`',
}
FILE = tables.RESULTS / "servers.json"
_COMMAND = "python -m benchmarks.strategies.replica.speed"
_SPREAD = f"one run of {node.TIMED} steps, or of {node.WITH_ROUNDS} for methods with rounds"
_COLUMNS = ["strategy", *(f"{servers} servers of {devices}" for servers, devices in LAYOUTS)]


def _key(method: str, layout: tuple[int, int], link: float) -> str:
    return f"{method}, {layout[0]} of {layout[1]}, {link:g}"


def sent() -> tables.Table:
    """The models that leave a server in a step."""
    runs = tables.stored("servers")
    rows = []
    for method, name in METHODS.items():
        rows.append([name, *(f"{runs[_key(method, layout, 1)]['models']:.2f}" for layout in LAYOUTS)])
    return tables.Table(_COLUMNS, rows, _COMMAND, "CPU", _SPREAD)


def steps() -> tables.Table:
    """The time of a step against its computing, for each link."""
    runs = tables.stored("servers")
    cases = [(layout, link) for layout, links in LAYOUTS.items() for link in links]
    columns = ["strategy", *(f"{servers} servers of {devices}, link {link}" for (servers, devices), link in cases)]
    rows = []
    for method, name in METHODS.items():
        rows.append([name, *(f"{runs[_key(method, *case)]['step']:.2f}" for case in cases)])
    return tables.Table(columns, rows, _COMMAND, "two CPU cores for all ranks", _SPREAD)


def at_scale() -> tables.Table:
    """The forecast for 64 servers of 8 devices, a billion weights, and 25 Gbit/s for each server."""
    weights, devices, count, link = 10**9, 8, 18, dopt.Link(25_000)
    whole = dopt.Gradients(bucket_mb=0)
    compressed = dopt.Plan([dopt.Sync(what=whole, codec=dopt.ErrorFeedback(dopt.Int8()))])
    plans = {
        "DDP, as a ring": dopt.Plan([dopt.Sync(what=whole)]),
        "gossip, `within=1`": dopt.plans.gossip(),
        '`"gossip"`': dopt.plans.gossip(order="awc").across_machines(devices),
        "compressed gradients, `within=1`": compressed,
        '`"compressed_ddp"`': compressed.across_machines(devices),
    }
    rows = []
    for name, plan in plans.items():
        nbytes = (
            forecast(plan, 64 * devices, square_layers(weights, 8192), count, devices=devices).machine_bytes / count
        )
        rows.append([name, f"{nbytes / (4 * weights):.2f}", f"{link.transfer(nbytes):.2f}"])
    columns = ["strategy", "models that leave a server in a step", "seconds on its link"]
    return tables.Table(columns, rows, _COMMAND, "none, since it is a forecast", "none")


def main() -> None:
    methods = sys.argv[1:] or list(METHODS)
    FILE.with_name("servers_forecast.json").write_text(json.dumps(vars(at_scale()), indent=1) + "\n")
    runs = json.loads(FILE.read_text()) if FILE.exists() else {}
    for (servers, devices), links in LAYOUTS.items():
        for link in links:
            mbit = 8e-6 * node.MODEL_BYTES / (link * node.STEP_SECONDS)
            with tempfile.TemporaryDirectory() as folder:
                start = [*ranks.behind_links(servers, mbit), sys.executable, "-m", node.__name__]
                subprocess.run(
                    [*start, folder, str(devices), *methods], check=True, env=os.environ | {"OMP_NUM_THREADS": "1"}
                )
                for method in methods:
                    runs[_key(method, (servers, devices), link)] = json.loads(Path(folder, method).read_text())
            FILE.write_text(json.dumps(runs, indent=1) + "\n")


if __name__ == "__main__":
    main()

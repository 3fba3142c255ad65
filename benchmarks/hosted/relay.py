"""``python -m benchmarks.hosted.relay``: steps of fixed ranks through a host's port, against gloo on an open network.

Each machine has 20 Mbit/s in each direction, and a round trip takes 100 ms. The model computes almost nothing, and
saves for a restart are left out. With three machines, the star is plain gloo on the paths through the host: the first
machine's kernel forwards the packets of the other two, through a VXLAN tunnel.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from pathlib import Path
from typing import Any, Literal

from benchmarks import tables

SCRIPTS = Path(__file__).with_name("scripts")

Results = list[dict[str, Any]]
"""The seconds of a step and the hash of the weights, by rank and strategy."""


def train(machines: int, network: Literal["open", "star", "relayed"]) -> Results:
    """Return the results of all ranks, at 20 Mbit/s and a round trip of 100 ms."""
    command = [sys.executable, str(SCRIPTS / "with_fixed_ranks.py")]
    if network == "star":
        command = [sys.executable, str(SCRIPTS / "in_a_star.py"), *command]
    with tempfile.TemporaryDirectory() as folder:
        words = ["slow", "-n", str(machines), "--mbit", "20", "--ms", "50", "--disks", folder, "--timeout", "600"]
        if network == "relayed":
            words += ["--hosted", "--nat", "--machines", str(machines)]
        subprocess.run([sys.executable, "-m", "lightning_dopt_command", *words, "--", *command], check=True)
        files = sorted(Path(folder).glob("*/rank*.json"), key=lambda file: file.name)
        return [json.loads(file.read_text()) for file in files]


def row(strategy: str, relayed: Results, baselines: dict[str, Results]) -> dict[str, Any]:
    """Compare a strategy through the host with each baseline. The keys are the table's columns."""
    seconds = relayed[0][strategy]["seconds"]
    cells: dict[str, Any] = {"strategy": strategy, "through the host, ms": round(1000 * seconds)}
    for network, ranks in baselines.items():
        cells[f"{network}, ms"] = round(1000 * ranks[0][strategy]["seconds"])
        cells[f"ratio to {network}"] = f"{seconds / ranks[0][strategy]['seconds']:.2f}"
    weights = {tuple(rank[strategy]["weights"] for rank in ranks) for ranks in (relayed, *baselines.values())}
    cells["equal weights on all ranks"] = "yes" if len(weights) == 1 else "no"
    return cells


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--machines", type=int, choices=(2, 3), default=2)
    machines = parser.parse_args().machines
    # Each has a network of its own, and mostly waits for it.
    with ThreadPoolExecutor() as pool:
        through_host = pool.submit(train, machines, "relayed")
        runs = {"open network": pool.submit(train, machines, "open")}
        if machines > 2:  # two machines are a star already
            runs["star"] = pool.submit(train, machines, "star")
    relayed = through_host.result()
    baselines = {network: run.result() for network, run in runs.items()}
    rows = [row(strategy, relayed, baselines) for strategy in relayed[0]]
    table = tables.Table(
        columns=list(rows[0]),
        rows=[list(cells.values()) for cells in rows],
        command=f"python -m benchmarks.hosted.relay --machines {machines}",
        hardware=f"{os.cpu_count()} CPU cores for all machines, load {os.getloadavg()[0]:.1f}",
        spread="one run, the median of 9 steps",
    )
    (tables.RESULTS / f"relay_{machines}.json").write_text(json.dumps(asdict(table), indent=1) + "\n")
    print(table.markdown())


if __name__ == "__main__":
    main()

"""``python -m benchmarks.hosted.relay``: steps of fixed ranks through a host's port, against gloo on an open network."""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks import tables

SCRIPT = Path(__file__).with_name("scripts") / "with_fixed_ranks.py"
PAGE = tables.DOCS / "measurements" / "relay.md"


def train(machines: int, is_relayed: bool) -> list[dict[str, Any]]:
    """Return the results of all ranks, at 20 Mbit/s and a round trip of 100 ms."""
    with tempfile.TemporaryDirectory() as folder:
        words = ["slow", "-n", str(machines), "--mbit", "20", "--ms", "50", "--disks", folder, "--timeout", "600"]
        if is_relayed:
            words += ["--hosted", "--nat", "--machines", str(machines)]
        subprocess.run(
            [sys.executable, "-m", "lightning_dopt_command", *words, "--", sys.executable, str(SCRIPT)], check=True
        )
        files = sorted(Path(folder).glob("*/rank*.json"), key=lambda file: file.name)
        return [json.loads(file.read_text()) for file in files]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--machines", type=int, choices=(2, 3), default=2)
    machines = parser.parse_args().machines
    # Each has a network of its own, and mostly waits for it.
    with ThreadPoolExecutor(2) as pool:
        plain, relayed = pool.map(partial(train, machines), (False, True))
    rows = []
    for name in plain[0]:
        before, after = (ranks[0][name]["seconds"] for ranks in (plain, relayed))
        is_equal = all(
            one[name]["weights"] == other[name]["weights"] for one, other in zip(plain, relayed, strict=True)
        )
        rows.append(
            [name, round(1000 * before), round(1000 * after), f"{after / before:.2f}", "yes" if is_equal else "no"]
        )
    table = tables.Table(
        columns=["strategy", "open network, ms", "through the host, ms", "ratio", "equal weights on all ranks"],
        rows=rows,
        command=f"python -m benchmarks.hosted.relay --machines {machines}",
        hardware=f"{os.cpu_count()} CPU cores for all machines, load {os.getloadavg()[0]:.1f}",
        spread="one run, the median of 9 steps",
    )
    (tables.RESULTS / f"relay_{machines}.json").write_text(json.dumps(asdict(table), indent=1) + "\n")
    print(table.markdown())
    tables.write([PAGE])


if __name__ == "__main__":
    main()

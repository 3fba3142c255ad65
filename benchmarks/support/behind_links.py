"""Shared by the benchmarks of experts and inference: a Trainer on the nodes of ``dopt slow``, and a file of tables."""

from __future__ import annotations

import argparse
import json
import logging
import os
import subprocess
import sys
import tempfile
import warnings
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import lightning as L  # noqa: N812

from benchmarks import tables
from benchmarks.support import ranks

Found = dict[str, Any]
"""``columns``, ``rows`` and ``spread`` of a table."""
NODES = 2


@dataclass(frozen=True)
class Part:
    """One table.

    Attributes:
        measure: Runs on each rank; the result of rank 0 is stored.
        mbit: Mbit/s of the link between two nodes; ``None`` runs it in this process.
        ms: Latency of that link, one way.
        per_node: Ranks of a node.
        timed: Whether the table has times.
    """

    measure: Callable[[], Found]
    mbit: float | None = None
    ms: float = 0.0
    per_node: int = 1
    timed: bool = True


def trainer(strategy: Any, **options: Any) -> L.Trainer:
    """Return a quiet Trainer on all ranks that leaves the data as it is."""
    silent: dict[str, Any] = dict.fromkeys(
        ("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False
    )
    devices = int(os.environ["WORLD_SIZE"]) // NODES
    return L.Trainer(
        accelerator="cpu",
        devices=devices,
        num_nodes=NODES,
        strategy=strategy,
        use_distributed_sampler=False,
        **silent,
        **options,
    )


def main(module: str, parts: Mapping[str, Part], description: str | None) -> None:
    """Measure the parts that the command line names, and store them in the results of the module's name."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", help=f"of {', '.join(parts)}; default: all")
    parser.add_argument("--hardware", default="two CPU cores", help="the machine and its load, for tables with times")
    parser.add_argument("--json", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    warnings.simplefilter("ignore")
    for name in ("lightning.pytorch", "lightning.fabric"):
        logging.getLogger(name).setLevel(logging.ERROR)
    if options.json is not None:
        found = parts[options.parts[0]].measure()
        if os.environ["RANK"] == "0":
            options.json.write_text(json.dumps(found))
        return
    file = tables.RESULTS / f"{module.rpartition('.')[2]}.json"
    for name in options.parts or parts:
        part = parts[name]
        found = part.measure() if part.mbit is None else _on_nodes(module, name, part)
        found |= {"command": f"python -m {module} {name}", "hardware": options.hardware if part.timed else "CPU"}
        stored = json.loads(file.read_text()) if file.exists() else {}
        file.write_text(json.dumps(stored | {name: found}, indent=1) + "\n")
        print(tables.table(f"{file.stem}/{name}").markdown(), flush=True)


def _on_nodes(module: str, name: str, part: Part) -> Found:
    start = ranks.behind_links(NODES, part.mbit or 0.0, part.ms, more=["--per-node", str(part.per_node)])
    with tempfile.TemporaryDirectory() as folder:
        out = Path(folder, "found.json")
        command = [*start, sys.executable, "-m", module, name, f"--json={out}"]
        subprocess.run(command, env=dict(os.environ, OMP_NUM_THREADS="1", HF_HUB_OFFLINE="1"), check=True)
        found: Found = json.loads(out.read_text())
        return found

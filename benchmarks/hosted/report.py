"""Store the tables of both benchmarks, and draw their page."""

from __future__ import annotations

import argparse
import json
import os
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any

from benchmarks import tables

PAGE = tables.DOCS / "measurements" / "servers.md"


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that both benchmarks have."""
    parser.add_argument("--logs", type=Path, help="keep the output and the files of all machines in this folder")
    parser.add_argument("--print-only", action="store_true", help="leave the stored results and the docs as they are")


def hardware() -> str:
    """Describe this machine, with its load over the last five minutes."""
    return f"{len(os.sched_getaffinity(0))} CPU cores at a load average of {os.getloadavg()[1]:.1f}"


def percent(share: float) -> str:
    return f"{100 * share:.0f} %"


def seconds_after(event: float, time: float | None) -> str:
    return "never" if time is None else f"{time - event:.0f} s"


def publish(name: str, found: Mapping[str, tables.Table], print_only: bool, **more: Any) -> None:
    """Print tables, and merge them and ``more`` into the stored results of this name."""
    for table in found.values():
        print(table.markdown(), end="\n\n", flush=True)
    if print_only:
        return
    path = tables.RESULTS / f"{name}.json"
    stored = json.loads(path.read_text()) if path.exists() else {}
    stored |= {key: asdict(table) for key, table in found.items()} | more
    path.write_text(json.dumps(stored, indent=1) + "\n")
    tables.write([PAGE])

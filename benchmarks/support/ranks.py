"""A benchmark's module on several processes, behind links of a given speed."""

from __future__ import annotations

import argparse
import functools
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from lightning_dopt_command import slow


def add_link_tool(parser: argparse.ArgumentParser) -> None:
    """Add the option that replaces ``dopt slow``."""
    text = "instead of dopt slow, a program that takes -n N --mbit R --ms L --show first --timeout S -- COMMAND"
    parser.add_argument("--link-tool", default="", metavar="PROGRAM", help=text)


def behind_links(nodes: int, mbit: float, ms: float = 0.0, link_tool: str = "", more: Sequence[str] = ()) -> list[str]:
    """Return the words before a command that start it on each of ``nodes`` nodes.

    Raises:
        SystemExit: ``dopt slow`` does not work on this machine.
    """
    if not link_tool and (reason := _missing(ms)):
        raise SystemExit(reason)
    links = ["-n", str(nodes), "--mbit", f"{mbit:g}", "--ms", f"{ms:g}", "--show", "first", "--timeout", "14400"]
    return [*([link_tool] if link_tool else slow.COMMAND), *links, *more, "--"]


_missing = functools.cache(slow.missing)


def links_work(link_tool: str = "") -> bool:
    """Return whether ranks can be started behind links; if not, say why."""
    reason = None if link_tool else _missing(0.0)
    if reason:
        print(f"leaving out the runs behind links; {reason}", flush=True)
    return not reason


def interface() -> str | None:
    """Return the network interface of this rank if it runs behind a link."""
    return os.environ.get("GLOO_SOCKET_IFNAME")


def run_ranks(
    module: str, options: list[str], workers: int, link_tool: str = "", mbit: float = 0.0, ms: float = 0.0
) -> dict[str, Any] | None:
    """What rank 0 of ``python -m module *options --json FILE`` wrote to ``FILE``; ``None``, and a line, if it failed.

    Args:
        module: The module, which finds its rank in the environment as under torchrun.
        options: Options of its command line.
        workers: Number of processes.
        link_tool: A program that starts the ranks instead of ``dopt slow``.
        mbit: Speed of each link in Mbit/s; 0 for no limit, which torchrun starts where ``dopt slow`` does not work.
        ms: Latency of each link, one way.
    """
    if mbit or link_tool or not _missing(0.0):
        start = [*behind_links(workers, mbit, ms if mbit else 0.0, link_tool), sys.executable]
    else:
        start = [sys.executable, "-m", "torch.distributed.run", f"--nproc_per_node={workers}", "--standalone"]
    with tempfile.TemporaryDirectory() as folder:
        out = Path(folder, "found.json")
        command = [*start, "-m", module, *options, f"--json={out}"]
        ended = subprocess.run(command, env=dict(os.environ, OMP_NUM_THREADS="1"), check=False)
        if not out.exists():
            print(f"  failed with status {ended.returncode}", flush=True)
            return None
        found: dict[str, Any] = json.loads(out.read_text())
        return found

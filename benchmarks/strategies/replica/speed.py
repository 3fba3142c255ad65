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

from benchmarks import tables
from benchmarks.strategies.replica import node
from benchmarks.support import ranks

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
    """The models that leave the network card of a server in a step, with the headers of TCP. ``step_times`` has the method."""
    runs = tables.stored("servers")
    rows = []
    for method, name in METHODS.items():
        rows.append([name, *(f"{runs[_key(method, layout, 1)]['models']:.2f}" for layout in LAYOUTS)])
    return tables.Table(_COLUMNS, rows, _COMMAND, "CPU", _SPREAD)


def steps() -> tables.Table:
    """The time of a step against its computing, for each link.

    Real ranks run over gloo, and each server has one emulated link. The model has 2 MB, and a step computes by sleeping for
    half a second. NCCL was not measured. The peers have buckets of an eighth of the model, so that they overlap as they would
    with a large one; only torch's PowerSGD hook has a single bucket. Decent-DP 0.2.3 uses its topology for servers,
    ``alternating-exp-ring``, which crosses the link in every second step; with one device each it uses ``complete``.

    "Link 4" is a link on which sending one model takes as long as four steps compute. Methods also differ in the steps that
    they need, so choose by the time to the same loss.

    On two servers, NCCL's tree sends one model, while gloo's ring sends nearly two. The fair peers there are the two rows in
    two levels, which stand for DDP and its fp16 hook. A step of ``compressed_ddp`` is faster than one with fp16 in each column,
    and slower than one with the PowerSGD hook.

    Three things bound our times:

    * All ranks share two cores. They average within a server, encode and start transfers between the layers of the backward
      pass. The row of ``slow_link`` shows what a step costs almost without a link.
    * Gradients cannot leave before the backward pass has completed a bucket, which takes 0.42 steps here. With their bytes,
      that makes at least 2.0 steps for eight bits on the slower link, and 1.26 for four bits.
    * Gossip hides one step's worth of sending. On the slower link, its time is that of the link.
    """
    runs = tables.stored("servers")
    cases = [(layout, link) for layout, links in LAYOUTS.items() for link in links]
    columns = ["strategy", *(f"{servers} servers of {devices}, link {link}" for (servers, devices), link in cases)]
    rows = []
    for method, name in METHODS.items():
        rows.append([name, *(f"{runs[_key(method, *case)]['step']:.2f}" for case in cases)])
    return tables.Table(columns, rows, _COMMAND, "two CPU cores for all ranks", _SPREAD)


def main() -> None:
    methods = sys.argv[1:] or list(METHODS)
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

"""Whole runs of ``dopt fit`` on two nodes with disks of their own, behind a link: timed from start to end, and kept in a file."""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from filelock import FileLock

from benchmarks.support.ranks import behind_links

ROOT = Path(__file__).resolve().parents[2]
NODES = 2
Result = dict[str, Any]


def fit(
    options: Sequence[str], mbit: float, ms: float = 0.0, nodes: int = NODES, changes: Sequence[tuple[int, float]] = ()
) -> Result:
    """Run ``dopt fit`` with these options; ``changes`` has steps after which the links take another speed.

    Returns:
        ``seconds`` of the whole command, of which ``start_seconds`` came before the first step, and ``step_seconds`` between
        that and the end of the last; by rank, ``stall_seconds`` of waiting among these, and ``backward_seconds`` of processor time,
        which tell how fast its core was; ``rungs`` of ``slow_link`` with their first steps; ``sent``, the bytes of each
        node's interface; ``counted``, each rank's ``comm/total_bytes``; ``validations`` with their seconds since the start;
        and ``load``, the machine's mean load average during the run, which tells whether times are those of a quiet machine.

    Raises:
        SystemExit: the training failed.
    """
    with tempfile.TemporaryDirectory() as folder:
        report = Path(folder, "report.json")
        launch = behind_links(nodes, mbit, ms, more=[f"--disks={folder}/disks", f"--report={report}"])
        progress = {
            "class_path": "benchmarks.support.progress.Progress",
            "init_args": {"folder": folder, "mbit": changes},
        }
        command = [*launch, sys.executable, "-m", "lightning_dopt_command", "fit", *options]
        command += [f"--trainer.num_nodes={nodes}", "--trainer.devices=1", "--trainer.accelerator=cpu"]
        command += [f"--trainer.callbacks+={json.dumps(progress)}", "--trainer.enable_progress_bar=false"]
        environment = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT)}
        begun = time.time()
        load = _wait(subprocess.Popen(command, env=environment))
        nodes_said = json.loads(report.read_text())
        ranks = [json.loads(Path(folder, f"{rank}.json").read_text()) for rank in range(nodes)]
    for validation in ranks[0]["validations"]:
        validation["seconds"] = round(validation.pop("time") - begun, 1)
    return {
        "steps": ranks[0]["steps"],
        "trained": ranks[0]["trained"],
        "seconds": round(nodes_said["seconds"], 1),
        "start_seconds": round(ranks[0]["begun"] - begun, 1),
        "step_seconds": round(max(rank["last_step"] - rank["begun"] for rank in ranks), 2),
        "stall_seconds": [round(rank["stall"], 2) for rank in ranks],
        "backward_seconds": [round(rank["backward"], 2) for rank in ranks],
        "rungs": ranks[0]["rungs"],
        "sent": nodes_said["sent"],
        "counted": [rank["counted"] for rank in ranks],
        "load": round(load, 1),
        "cores": len(os.sched_getaffinity(0)),
        "validations": ranks[0]["validations"],
    }


def _wait(process: subprocess.Popen[bytes]) -> float:
    """Wait for a process, and return the mean load average."""
    loads = []
    while process.poll() is None:
        time.sleep(1)
        loads.append(os.getloadavg()[0])
    if process.returncode:
        raise SystemExit(process.returncode)
    return statistics.mean(loads or os.getloadavg()[:1])


def read(path: Path) -> dict[str, Result]:
    """Return the results in a file, by name."""
    return json.loads(path.read_text()) if path.exists() else {}


def keep(path: Path, new: Mapping[str, Result]) -> None:
    """Add results to a file; they replace those with the same names. Several processes may share the file."""
    with FileLock(Path(tempfile.gettempdir(), f"dopt-{path.name}.lock")):
        results = sorted((read(path) | dict(new)).items())
        lines = ",\n".join(f"{json.dumps(name)}: {json.dumps(result)}" for name, result in results)
        path.write_text(f"{{\n{lines}\n}}\n")


def duration(seconds: float) -> str:
    """Seconds up to three minutes, then minutes."""
    return f"{seconds:.0f} s" if seconds < 180 else f"{seconds / 60:.1f} min"


def megabytes(by_node: Sequence[int | None]) -> str:
    """The bytes of the node that has sent most; DDP's are not counted by the package."""
    known = [count for count in by_node if count is not None]
    return f"{max(known) / 1e6:,.1f} MB" if known else ""

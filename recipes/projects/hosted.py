"""Three public projects on two hosted machines of one computer, each beside DDP: ``make projects``."""

from __future__ import annotations

import math
import re
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

PROJECTS = {"anomalies": "F1 score", "single_cell": "validation ELBO", "embeddings": "mean reciprocal rank"}
"""The scripts, and the metric that each prints."""
TOLERANCE = 0.15
"""Other seeds change the ELBO of scvi-tools by as much."""
SECONDS = 900
DOPT = str(Path(sys.executable).with_name("dopt"))


class Machine:
    """A command with a working folder of its own."""

    def __init__(self, folder: Path, command: Sequence[str]) -> None:
        folder.mkdir()
        self._log = folder / "output"
        with self._log.open("w", encoding="utf-8") as log:
            self.process = subprocess.Popen(command, cwd=folder, stdout=log, stderr=subprocess.STDOUT)

    def output(self) -> str:
        """Wait for the end, and return all that the command has printed."""
        status = self.process.wait(SECONDS)
        output = self._log.read_text(encoding="utf-8")
        if status:
            raise SystemExit(f"{output}\nthe command has ended with status {status}")
        return output


def under_ddp(script: Path, folder: Path) -> str:
    """Return the output of a script with DDP on two processes."""
    command = [str(script), "ddp_find_unused_parameters_true", "2"]
    if script.stem == "embeddings":  # transformers starts no processes itself
        command = ["-m", "torch.distributed.run", "--nproc_per_node=2", *command]
    return Machine(folder / "ddp", [sys.executable, *command]).output()


def on_two_machines(script: Path, folder: Path) -> list[str]:
    """Return the outputs of a script under ``dopt host`` and ``dopt join``."""
    command = ["--", sys.executable, str(script), "slow_link", "1"]
    invitation = folder / "host" / "dopt_run" / "invitation"
    with socket.create_server(("127.0.0.1", 0)) as probe:
        options = ["--bind=127.0.0.1", f"--port={probe.getsockname()[1]}", "--machines=2"]
    machines = [Machine(folder / "host", [DOPT, "host", *options, *command])]
    try:
        while not invitation.exists() and machines[0].process.poll() is None:
            time.sleep(0.1)
        machines.append(Machine(folder / "other", [DOPT, "join", str(invitation), *command]))
        return [machine.output() for machine in machines]
    finally:
        for machine in machines:
            machine.process.terminate()


def compare(project: str) -> bool:
    """Print a project's metric under DDP and on both machines, and return whether they agree."""
    script = Path(__file__).resolve().with_name(f"{project}.py")
    metric = PROJECTS[project]
    with tempfile.TemporaryDirectory() as folder:
        outputs = [*on_two_machines(script, Path(folder)), under_ddp(script, Path(folder))]
    host, other, ddp = (float(re.findall(rf"{metric}: (\S+)", output)[-1]) for output in outputs)
    print(f"{project}: {metric} {ddp:g} under DDP; {host:g} and {other:g} on the hosted machines")
    checks = [line for output in outputs for line in re.findall(r"self-check .*", output)]
    print(*checks, sep="\n", flush=True)
    is_near = all(math.isclose(hosted, ddp, rel_tol=TOLERANCE) for hosted in (host, other))
    return is_near and sum("passed" in line for line in checks) == 2


def main() -> None:
    """Compare the projects that the command line names, or all."""
    failed = [project for project in sys.argv[1:] or PROJECTS if not compare(project)]
    if failed:
        raise SystemExit(f"not as under DDP: {', '.join(failed)}")


if __name__ == "__main__":
    main()

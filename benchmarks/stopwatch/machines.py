"""Start a program as several machines on this one, behind links or on loopback."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import psutil

from benchmarks.support import ranks, whole_runs
from tests.support.ports import free_port

ROOT = Path(__file__).parents[2]
_ENVIRONMENT = {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "PYTHONPATH": str(ROOT)}


class Link(NamedTuple):
    """Mbit/s in each direction, and the milliseconds of a round trip."""

    mbit: int
    round_trip: int = 0

    def __str__(self) -> str:
        if self.round_trip:
            return f"{self.mbit:,} Mbit/s, round trips of {self.round_trip} ms"
        return f"{self.mbit:,} Mbit/s"


class Process(NamedTuple):
    """A started program, and the file with its output."""

    popen: subprocess.Popen[bytes]
    output: Path

    def wait(self, deadline: float | None) -> str:
        """Return the output of the program once it has ended well. The deadline is on the monotonic clock.

        Raises:
            RuntimeError: it has failed or is late; the message has the end of its output.
        """
        with suppress(subprocess.TimeoutExpired):
            self.popen.wait(None if deadline is None else max(0.0, deadline - time.monotonic()))
        printed = self.output.read_text(errors="replace")
        if self.popen.returncode == 0:
            return printed
        cause = "no end in time" if self.popen.returncode is None else f"exit status {self.popen.returncode}"
        raise RuntimeError(f"{printed[-4000:]}\n{cause}")


@contextmanager
def started(command: Sequence[str], folder: Path, variables: Mapping[str, str] | None = None) -> Iterator[Process]:
    """Run a command in a folder. If it outlasts the block, it is killed with its children."""
    environment = os.environ | _ENVIRONMENT | dict(variables or {})
    if "PYTHONPATH" in os.environ:
        environment["PYTHONPATH"] += os.pathsep + os.environ["PYTHONPATH"]
    with tempfile.NamedTemporaryFile() as output:
        popen = subprocess.Popen(command, cwd=folder, env=environment, stdout=output, stderr=subprocess.STDOUT)
        try:
            yield Process(popen, Path(output.name))
        finally:
            if popen.poll() is None:
                for process in [popen, *psutil.Process(popen.pid).children(recursive=True)]:
                    with suppress(psutil.NoSuchProcess):
                        process.kill()
                popen.wait()


def on_loopback(machines: int) -> list[dict[str, str]]:
    """Return the variables that make each of several processes a machine."""
    shared = {
        "WORLD_SIZE": str(machines),
        "LOCAL_RANK": "0",
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(free_port()),
        "GLOO_SOCKET_IFNAME": "lo",
        "NCCL_SOCKET_IFNAME": "lo",
    }
    return [shared | {"RANK": str(rank), "NODE_RANK": str(rank)} for rank in range(machines)]


def as_own_host(machine: int | str) -> dict[str, str]:
    """Return the variables with which NCCL lets this process share a GPU with other machines, and reaches them by sockets."""
    return {"NCCL_HOSTID": f"machine{machine}", "NCCL_IB_DISABLE": "1", "NCCL_RAS_ENABLE": "0"}


def run(
    module: str, words: Sequence[str], machines: int, link: Link | None = None, seconds: float | None = None
) -> whole_runs.Result:
    """Return what the first machine of ``python -m module *words --json=FILE`` has written to that file.

    Raises:
        RuntimeError: a machine has failed, or they have taken longer than ``seconds``.
    """
    deadline = None if seconds is None else time.monotonic() + seconds
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        out = Path(folder, "result.json")
        command = [sys.executable, "-m", module, *words, f"--json={out}"]
        places: list[dict[str, str]] = [{}]
        if link is not None:
            command = [*ranks.behind_links(machines, link.mbit, link.round_trip / 2), *command]
        elif machines > 1:
            places = on_loopback(machines)
        for process in [stack.enter_context(started(command, Path.cwd(), place)) for place in places]:
            process.wait(deadline)
        result: whole_runs.Result = json.loads(out.read_text())
    return result

"""Runs ``dopt fit`` on emulated machines: each is a group of processes with one core and a folder of its own."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from lightning_dopt_command import system

from .demo_link import LOOPBACK, Link

DOPT = (sys.executable, "-c", "import sys, lightning_dopt_command; sys.exit(lightning_dopt_command.main())")
_STOPWATCH = "lightning_dopt.recipes.demo_stopwatch.Stopwatch"
_POLL_SECONDS = 0.2


class TrainingError(RuntimeError):
    """A machine's command has failed."""


@dataclass(frozen=True)
class Training:
    """The result of one complete training."""

    steps: int
    seconds: float
    """From the first batch on any machine until all have validated the last model."""
    loss: float
    sent: int = 0
    """The bytes of the machine that has sent most."""


class Job:
    """One training, which one of the methods runs.

    Args:
        folder: Gets a folder for each machine. It is emptied first.
        options: The options of ``dopt fit``. Paths must be absolute.
        core: The index of the first machine's core, among those of this process.
    """

    def __init__(self, folder: Path, options: Sequence[str], core: int = 0) -> None:
        self.folder = folder.absolute()
        self.options = options
        self.core = core
        self._processes: list[subprocess.Popen[bytes]] = []
        self._running = ExitStack()
        shutil.rmtree(folder, ignore_errors=True)

    def home(self, machine: int) -> Path:
        """Return the working folder of a machine."""
        return self.folder / f"machine{machine}"

    async def plain(self) -> Training:
        """Train on one machine, without a strategy."""
        with self._running:
            self._start([], ["--trainer.strategy=auto"])
            await self._wait()
        return self._result(sent=0)

    async def ddp(self) -> Training:
        """Train on two nodes with DDP, without a slow link. Between two ranks, each sends every gradient once."""
        meeting = {"MASTER_ADDR": LOOPBACK, "MASTER_PORT": str(_free_port())}
        with self._running:
            for rank in range(2):
                self._start([], ["--trainer.strategy=ddp", "--trainer.num_nodes=2"], NODE_RANK=str(rank), **meeting)
            await self._wait()
        measured = self._measured(0)
        return self._result(sent=int(measured["steps"] * measured["gradient_bytes"]))

    async def hosted(self, link: Link | None = None) -> Training:
        """Train under ``dopt host``. With a link, a second machine joins through it before the first step."""
        port = _free_port()
        host = [*DOPT, "host", f"--bind={LOOPBACK}", f"--port={port}", "--restarts=0"]
        strategy = ["--trainer.strategy=slow_link"]
        with self._running:
            if link is None:
                self._start([*host, "--"], strategy)
                await self._wait()
                return self._result(sent=0)
            self._start([*host, "--machines=2", "--"], strategy)
            invitation = self.home(0) / "dopt_run" / "invitation"
            while self._is_running() and not invitation.exists():
                await asyncio.sleep(_POLL_SECONDS)
            async with link.to(port) as relay:
                join = [*DOPT, "join", str(invitation), f"--address={LOOPBACK}:{relay}", "--restarts=0"]
                self._start([*join, "--"], strategy)
                await self._wait()
        return self._result(sent=max(link.up.bytes, link.down.bytes))

    def _start(self, launcher: list[str], options: list[str], **variables: str) -> None:
        machine = len(self._processes)
        home = self.home(machine)
        home.mkdir(parents=True)
        command = [*launcher, *DOPT, "fit", *self.options, "--trainer.accelerator=cpu", "--trainer.devices=1", *options]
        command += [f"--trainer.callbacks+={_STOPWATCH}", "--trainer.callbacks.path=measured.json"]
        environment = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": system.LOOPBACK_INTERFACE} | variables
        with (home / "output.txt").open("w", encoding="utf-8") as output:
            process = subprocess.Popen(
                command, cwd=home, env=environment, stdout=output, stderr=output, start_new_session=True
            )
        self._running.callback(_end, process)
        self._processes.append(process)
        if can_pin():
            usable = cores()
            os.sched_setaffinity(process.pid, [usable[(self.core + machine) % len(usable)]])

    def _is_running(self) -> bool:
        """Return whether any machine still runs, or raise a :class:`TrainingError` if one has failed."""
        statuses = [process.poll() for process in self._processes]
        for machine, status in enumerate(statuses):
            if status:
                output = self.home(machine) / "output.txt"
                last_lines = output.read_text(encoding="utf-8").splitlines()[-5:]
                raise TrainingError(
                    "\n".join([f"A training run failed with status {status}; see {output}", *last_lines])
                )
        return None in statuses

    async def _wait(self) -> None:
        while self._is_running():
            await asyncio.sleep(_POLL_SECONDS)

    def _measured(self, machine: int) -> dict[str, float]:
        return json.loads((self.home(machine) / "measured.json").read_text(encoding="utf-8"))

    def _result(self, sent: int) -> Training:
        machines = [self._measured(machine) for machine in range(len(self._processes))]
        began = min(machine["began"] for machine in machines)
        ended = max(machine["ended"] for machine in machines)
        return Training(int(machines[0]["steps"]), ended - began, machines[0]["loss"], sent)


def can_pin() -> bool:
    """Return whether a process can be bound to a core, which macOS does not offer."""
    return hasattr(os, "sched_setaffinity")


def cores() -> list[int]:
    """Return the cores that this process may use."""
    if can_pin():
        return sorted(os.sched_getaffinity(0))
    return list(range(os.cpu_count() or 1))


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind((LOOPBACK, 0))
        return probe.getsockname()[1]


def _end(process: subprocess.Popen[bytes]) -> None:
    """End a machine that still runs, first politely."""
    for number in (signal.SIGTERM, signal.SIGKILL):
        if process.poll() is None:
            os.killpg(process.pid, number)
            with suppress(subprocess.TimeoutExpired):
                process.wait(10)

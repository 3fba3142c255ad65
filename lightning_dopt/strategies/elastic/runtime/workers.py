"""``dopt workers``: start the workers of an elastic run and restart those that fail."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from itertools import cycle
from typing import Any

import torch

from lightning_dopt._utils.patch import default_environment

from .spare import can_run

POLL = 0.1
"""Seconds between two checks of the processes."""
SPARE_AFTER = 20.0
"""Seconds after a start until a spare worker is prepared, so that it does not slow down the workers that start."""
_VISIBLE = "CUDA_VISIBLE_DEVICES"


def visible_gpus() -> list[str]:
    """Return the GPUs that this process may use, as entries of ``CUDA_VISIBLE_DEVICES``."""
    if _VISIBLE in os.environ:
        return [gpu.strip() for gpu in os.environ[_VISIBLE].split(",") if gpu.strip()]
    return [str(index) for index in range(torch.cuda.device_count())]


class Workers:
    """Starts worker processes with the same command and restarts those that fail.

    The environment of a worker contains its number. A worker that exits with status 0 has finished. All others are
    restarted, at most ``max_restarts`` times each, unless all other workers have finished.

    Args:
        command: Command of each worker.
        numbers: Numbers of the workers to start.
        total: Total number of workers, on all machines.
        lighthouse: Address of the lighthouse.
        host: Name under which others reach this machine; ``None`` means its host name.
        max_restarts: Maximum number of restarts of each worker.
        spare: Whether to keep a spare process with all imports done, which replaces the next worker that fails.
        log: Called with one line for each event.
        gpus: The GPUs that the workers get in turn, one each, as entries of ``CUDA_VISIBLE_DEVICES``; ``None`` means all that
            are visible. With none, every worker sees what this process sees.
    """

    def __init__(
        self,
        command: Sequence[str],
        numbers: Sequence[int],
        total: int,
        lighthouse: str,
        host: str | None = None,
        max_restarts: int = 100,
        spare: bool = False,
        log: Callable[[str], None] = lambda line: print(line, file=sys.stderr, flush=True),
        *,
        gpus: Sequence[str] | None = None,
    ) -> None:
        self.command, self.total, self.lighthouse, self.host = list(command), total, lighthouse, host
        self.max_restarts, self.log = max_restarts, log
        self.restarts = dict.fromkeys(numbers, 0)
        self.gpus = dict(zip(numbers, cycle(visible_gpus() if gpus is None else gpus)))
        """The GPU of each worker. ``Trainer(devices=1)`` takes the first one that it sees."""
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.finished: set[int] = set()
        self.failed: set[int] = set()
        self.prepares = spare and can_run(command)
        self.spare: subprocess.Popen[bytes] | None = None
        self._started = time.monotonic()

    def environment(self, number: int) -> dict[str, str]:
        """Return the environment variables of a worker."""
        own = {"DOPT_WORKER": str(number), "DOPT_WORKERS": str(self.total), "TORCHFT_LIGHTHOUSE": self.lighthouse}
        if number in self.gpus:
            own[_VISIBLE] = self.gpus[number]
        return {**os.environ, **own} | ({"DOPT_HOST": self.host} if self.host is not None else {})

    def start(self, number: int) -> None:
        """Start a worker in a separate process group."""
        self._started = time.monotonic()
        spare, self.spare = self.spare, None
        if spare is not None and spare.poll() is None:
            assert spare.stdin is not None
            spare.stdin.write(json.dumps(self.environment(number)).encode() + b"\n")
            spare.stdin.close()
            self.processes[number] = spare
        else:
            self.processes[number] = self._begin(self.command, self.environment(number))

    def _begin(self, command: Sequence[str], environment: dict[str, str], **options: Any) -> subprocess.Popen[bytes]:
        return subprocess.Popen(command, env=environment, start_new_session=os.name == "posix", **options)

    def _prepare(self) -> None:
        """Start a spare worker if there is none and the last start was long enough ago."""
        if self.prepares and self.spare is None and time.monotonic() - self._started > SPARE_AFTER:
            command = [sys.executable, "-m", "lightning_dopt.strategies.elastic.runtime.spare", *self.command]
            # Otherwise an import that asks for CUDA starts it, and the worker's GPU can no longer be chosen.
            environment = {**os.environ, "PYTORCH_NVML_BASED_CUDA_CHECK": "1"}
            self.spare = self._begin(command, environment, stdin=subprocess.PIPE)

    def run(self) -> int:
        """Run until no worker is left. Return 0 if at least one has finished and none failed for good, otherwise 1."""
        try:
            for number in self.restarts:
                self.start(number)
            while self.processes:
                self.check()
                self._prepare()
                time.sleep(POLL)
        finally:
            self.stop()
        return 0 if self.finished and not self.failed else 1

    def check(self) -> None:
        """Check all processes, and restart workers that failed."""
        for number, process in list(self.processes.items()):
            status = process.poll()
            if status is None:
                continue
            del self.processes[number]
            if status == 0:
                self.finished.add(number)
            elif status == 128 + signal.SIGTERM:
                self.log(f"worker {number} was stopped, and has left the run")
            elif self.finished and not self.processes:
                self.log(f"worker {number} ended {_how(status)} after all others had finished")
            elif self.restarts[number] >= self.max_restarts:
                self.failed.add(number)
                self.log(f"worker {number} ended {_how(status)}, limit of {self.max_restarts} restarts reached")
            else:
                self.restarts[number] += 1
                self.log(
                    f"worker {number} ended {_how(status)}, restarting ({self.restarts[number]} of {self.max_restarts})"
                )
                self.start(number)

    def stop(self, patience: float = 30.0) -> None:
        """Terminate all remaining processes; kill them after ``patience`` seconds."""
        if self.spare is not None:
            self.spare.kill()
            self.spare.wait()
        for process in self.processes.values():
            process.terminate()
        deadline = time.monotonic() + patience
        for process in self.processes.values():
            try:
                process.wait(max(0.0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                process.kill()
        self.processes = {}


def _how(status: int) -> str:
    if status >= 0:
        return f"with status {status}"
    try:
        return f"by {signal.Signals(-status).name}"
    except ValueError:
        return f"by signal {-status}"


class Lighthouse(AbstractContextManager["Lighthouse"]):
    """Runs torchft's lighthouse in this process. It tracks which workers are alive and forms quorums.

    Args:
        bind: Address and port to listen on; port 0 means a free one.
        min_workers: Minimum number of workers in a quorum.
        wait: Seconds that a round waits for a worker that is alive but late.
        dead_after: Seconds without a heartbeat after which a worker counts as failed.
        host: Name under which others reach this machine; ``None`` means its host name.

    Raises:
        ImportError: torchft is not installed.
    """

    def __init__(self, bind: str, min_workers: int, wait: float, dead_after: float, host: str | None = None) -> None:
        with default_environment(RUST_LOG="error"):  # read when torchft is imported; its default log is verbose
            from torchft.coordination import LighthouseServer

        self._server: Any = LighthouseServer(
            bind=bind,
            min_replicas=min_workers,
            join_timeout_ms=int(wait * 1000),
            quorum_tick_ms=50,
            heartbeat_timeout_ms=int(dead_after * 1000),
        )
        self.host = host

    @property
    def address(self) -> str:
        """Address of the lighthouse for workers."""
        address = str(self._server.address())
        return address if self.host is None else f"http://{self.host}:{address.rpartition(':')[2]}"

    def __exit__(self, *_: object) -> None:
        """Shut the lighthouse down."""
        self._server.shutdown()

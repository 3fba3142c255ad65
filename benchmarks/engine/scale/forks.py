"""Ranks as forks of this process, on this machine: each job gets new processes, so that its peak of memory is its own."""

from __future__ import annotations

import json
import logging
import multiprocessing
import os
import socket
import tempfile
import warnings
from collections.abc import Callable
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any

import torch

Result = dict[str, Any]


def on_ranks(job: Callable[[], Result], size: int = 2) -> list[Result]:
    """Return the results of a job on each rank, which finds its place in the environment as under torchrun.

    Raises:
        RuntimeError: a rank has failed; it has printed why.
    """
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    with tempfile.TemporaryDirectory() as folder:
        context = multiprocessing.get_context("fork")
        ranks = [context.Process(target=_rank, args=(job, rank, size, port, folder)) for rank in range(size)]
        for process in ranks:
            process.start()
        while (alive := [p for p in ranks if p.exitcode is None]) and not any(p.exitcode for p in ranks):
            wait([process.sentinel for process in alive])
        failed = any(process.exitcode for process in ranks)
        for process in ranks:
            process.kill()
            process.join()
        if failed:
            raise RuntimeError("a rank has failed")
        return [json.loads(Path(folder, str(rank)).read_text()) for rank in range(size)]


def _rank(job: Callable[[], Result], rank: int, size: int, port: int, folder: str) -> None:
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(size), NODE_RANK="0")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
    warnings.simplefilter("ignore")
    logging.disable(logging.WARNING)
    torch.set_num_threads(1)
    torch.manual_seed(0)
    Path(folder, str(rank)).write_text(json.dumps(job()))
    os._exit(0)  # without the teardown of gloo, which may wait for ranks that have ended


def resident(name: str = "VmHWM") -> int:
    """Return the bytes of this process in memory: ``VmRSS`` now, ``VmHWM`` at most since :func:`reset_peak`. Needs Linux."""
    (line,) = (line for line in Path("/proc/self/status").read_text().splitlines() if line.startswith(name))
    return 1024 * int(line.split()[1])


def reset_peak() -> None:
    """Begin a new peak of resident memory."""
    Path("/proc/self/clear_refs").write_text("5")

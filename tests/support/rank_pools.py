"""Real ranks for tests: forked processes that stay alive for a whole file, so that a test costs milliseconds."""

from __future__ import annotations

import contextlib
import faulthandler
import gc
import io
import os
import pickle
import signal
import tempfile
import time
import traceback
from collections.abc import Callable
from datetime import timedelta
from multiprocessing import connection, get_context
from pathlib import Path
from typing import Any

import psutil
import torch.distributed as dist

from lightning_dopt import ProcessGroupWorld
from tests.support.isolation import seed

MOST_THREADS = 40
"""A thread of each gloo group wakes up every 10 ms, so ranks with more threads than this are replaced."""


class RankPools:
    """Runs functions on gloo ranks, and keeps the processes for the next call with as many ranks."""

    def __init__(self) -> None:
        self._pools: dict[int, _Pool] = {}

    def __call__(self, function: Callable[..., Any], n: int = 4, *args: Any, timeout: float = 60.0) -> list[Any]:
        pools = self._pools
        test = os.environ.get("PYTEST_CURRENT_TEST")
        if n in pools and pools[n].test != test and pools[n].threads > MOST_THREADS:
            pools.pop(n).close()
        if n not in pools:
            pools[n] = _Pool(n)
        pools[n].test = test
        try:
            return pools[n].run(function, args, timeout)
        except BaseException:
            pools.pop(n).close()
            raise

    def close(self) -> None:
        for pool in self._pools.values():
            with contextlib.suppress(OSError):
                pool.close()


def _serve(rank: int, n: int, pipe: connection.Connection, folder: str) -> None:
    """One rank: run what comes through the pipe, each time on a world of its own."""
    faulthandler.register(signal.SIGUSR1, file=open(f"{folder}/stack{rank}", "w"))  # noqa: SIM115
    store = dist.FileStore(f"{folder}/store", n)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=n, timeout=timedelta(seconds=60))
    gc.freeze()
    while True:
        try:
            function, args = pickle.loads(pipe.recv_bytes())
        except EOFError:
            os._exit(0)
        try:
            seed()
            world = ProcessGroupWorld(timeout=timedelta(seconds=50))
            answer = (True, function(world, *args))
            if not world.closed:
                world.close()
            del world
            gc.collect()  # each group of gloo has a thread that wakes up all the time
        except BaseException:
            answer = (False, traceback.format_exc())
        buffer = io.BytesIO()
        pickle.dump(answer, buffer)
        pipe.send_bytes(buffer.getvalue())


class _Pool:
    """``n`` forked ranks on gloo."""

    def __init__(self, n: int) -> None:
        self.folder = tempfile.mkdtemp(prefix="ranks")
        self.test: str | None = None
        context = get_context("fork")
        ends = [context.Pipe() for _ in range(n)]
        self.pipes = [end[0] for end in ends]
        self.processes = [
            context.Process(target=_serve, args=(rank, n, end[1], self.folder), daemon=True)
            for rank, end in enumerate(ends)
        ]
        for process in self.processes:
            process.start()
        for _, end in ends:
            end.close()

    @property
    def threads(self) -> int:
        return psutil.Process(self.processes[0].pid).num_threads()

    def run(self, function: Callable[..., Any], args: tuple[Any, ...], timeout: float) -> list[Any]:
        job = pickle.dumps((function, args))
        for pipe in self.pipes:
            pipe.send_bytes(job)
        answers = self._collect(time.monotonic() + timeout)
        failed = {rank: text for rank, (good, text) in answers.items() if not good}
        missing = [rank for rank in range(len(self.pipes)) if rank not in answers]
        if failed or missing:
            failed.update({rank: f"gave no answer within {timeout} s\n{self._stack(rank)}" for rank in missing})
            self.close()
            raise AssertionError("\n".join(f"rank {rank}: {text}" for rank, text in sorted(failed.items())))
        return [answers[rank][1] for rank in range(len(self.pipes))]

    def _collect(self, deadline: float) -> dict[int, tuple[bool, Any]]:
        """The answers until all are there, the time is up, or two seconds after the first failure."""
        answers: dict[int, tuple[bool, Any]] = {}
        while len(answers) < len(self.pipes):
            waiting = [p for rank, p in enumerate(self.pipes) if rank not in answers]
            ready = connection.wait(waiting, max(0.0, deadline - time.monotonic()))
            if not ready:
                break
            for pipe in ready:
                assert isinstance(pipe, connection.Connection)
                rank = self.pipes.index(pipe)
                try:
                    answers[rank] = pickle.loads(pipe.recv_bytes())
                except EOFError:
                    answers[rank] = (False, "the process died")
                if not answers[rank][0]:
                    deadline = min(deadline, time.monotonic() + 2.0)
        return answers

    def _stack(self, rank: int) -> str:
        process = self.processes[rank]
        if process.pid is None or not process.is_alive():
            return "the process has ended"
        os.kill(process.pid, signal.SIGUSR1)
        time.sleep(0.2)
        return Path(self.folder, f"stack{rank}").read_text()

    def close(self) -> None:
        for pipe in self.pipes:
            pipe.close()
        for process in self.processes:
            process.kill()
            process.join()

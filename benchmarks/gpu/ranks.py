"""Ranks that stay alive from one job to the next, and stand for each job as if a launcher had just started them.

They are forks of a server, a new interpreter that never computes: a process that has used a GPU, or run backward on one, cannot
be forked.
"""

from __future__ import annotations

import faulthandler
import gc
import importlib
import logging
import os
import pickle
import socket
import sys
import tempfile
import time
import traceback
import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from multiprocessing import get_context
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any

import lightning as L  # noqa: N812
import torch
import torch.distributed as dist

from benchmarks.stopwatch.machines import as_own_host

MOCK = "far"
"""The mock GPU of the tests."""
MOST = 6
"""Ranks of the largest job."""
_HOST = "127.0.0.1"


@dataclass(frozen=True)
class Place:
    """Where a job runs.

    Attributes:
        rank: This rank.
        size: The number of ranks.
        accelerator: As in ``Trainer``.
        folder: A new folder that all ranks see.
        shares: Whether ranks share one GPU. NCCL allows that only to different hosts, so each then passes for a node.
    """

    rank: int
    size: int
    accelerator: str
    folder: Path
    shares: bool = False

    def trainer(self, strategy: Any, **options: Any) -> L.Trainer:
        """A Trainer without logger, summary and, unless asked for, bar, sanity check and checkpoints."""
        devices, nodes = (1, self.size) if self.shares else (self.size, 1)
        defaults: dict[str, Any] = {
            "accelerator": self.accelerator,
            "devices": devices,
            "num_nodes": nodes,
            "logger": False,
            "enable_progress_bar": any(
                isinstance(c, L.pytorch.callbacks.ProgressBar) for c in options.get("callbacks", ())
            ),
            "enable_model_summary": False,
            "enable_checkpointing": any(
                isinstance(c, L.pytorch.callbacks.Checkpoint) for c in options.get("callbacks", ())
            ),
            "num_sanity_val_steps": 0,
            "log_every_n_steps": 1,
            "default_root_dir": self.folder,
        }
        return L.Trainer(strategy=strategy, **defaults | options)


class RankError(Exception):
    """A rank has raised an error, has died, or has not answered in time."""


class Ranks:
    """Runs jobs on up to :data:`MOST` ranks. After a failure the next job gets new ones.

    Args:
        *modules: Imported once, before the ranks are forked.
    """

    def __init__(self, *modules: str) -> None:
        context = get_context("spawn")
        self._pipe, theirs = context.Pipe()
        self._server = context.Process(target=_serve, args=(theirs, modules))
        self._server.start()
        theirs.close()

    def run(
        self,
        job: Callable[..., Any],
        size: int,
        accelerator: str,
        *args: Any,
        shares: bool = False,
        timeout: float = 300.0,
    ) -> list[Any]:
        """Return the results of ``job(place, *args)`` by rank. The job must be importable by its name.

        Raises:
            RankError: with the traceback of the rank that failed first.
        """
        with tempfile.TemporaryDirectory(prefix="ranks", ignore_cleanup_errors=True) as folder:
            places = [Place(rank, size, accelerator, Path(folder), shares) for rank in range(size)]
            self._pipe.send((places, pickle.dumps((job, args)), timeout))
            answered, answer = self._pipe.recv()
            while answered != places:  # of a job that was interrupted
                answered, answer = self._pipe.recv()
        if isinstance(answer, str):
            raise RankError(answer)
        return [pickle.loads(result) for result in answer]

    def renew(self, *modules: str) -> None:
        """Let the next job have new processes, which have also imported these modules."""
        self._pipe.send(list(modules))

    def close(self) -> None:
        """End all processes."""
        self._pipe.close()
        self._server.join()


def ranks_for(device: str, module: str) -> Ranks:
    """Return ranks that have imported a module, and know the device."""
    return Ranks(*["tests.support.pretended_gpu"] * (device == MOCK), module)


def _import(modules: Sequence[str]) -> None:
    gc.disable()  # imports create millions of objects that all stay
    for name in modules:
        importlib.import_module(name)
    gc.freeze()
    gc.enable()


def _serve(client: Connection, modules: Sequence[str]) -> None:
    os.environ.update(GLOO_SOCKET_IFNAME="lo", NCCL_SOCKET_IFNAME="lo", MASTER_ADDR=_HOST)
    torch.set_num_threads(1)
    _import(modules)
    pool = _Pool()
    try:
        while True:
            request = client.recv()
            if isinstance(request, list):  # from `renew`
                pool.close()
                _import(request)
                continue
            answer = pool.run(*request)
            if isinstance(answer, str):
                pool.close()
            client.send((request[0], answer))
    except (EOFError, ConnectionError):
        pool.close()
        os._exit(0)


class _Pool:
    """The server's forks."""

    def __init__(self) -> None:
        self.pipes: list[Connection] = []
        self.processes: list[Any] = []
        self.shares = False

    def _grow(self, size: int) -> None:
        context = get_context("fork")
        while len(self.pipes) < size:
            ours, theirs = context.Pipe()
            self.pipes.append(ours)
            self.processes.append(context.Process(target=_rank, args=(theirs, self.pipes)))
            self.processes[-1].start()
            theirs.close()

    def run(self, places: list[Place], job: bytes, timeout: float) -> list[bytes] | str:
        """The pickled results, or the text of the first failure."""
        if places[0].shares != self.shares:  # NCCL reads the name of its host only once
            self.close()
            self.shares = places[0].shares
        self._grow(len(places))
        waiting = self.pipes[: len(places)]
        waiting[0].send((places[0], job, 0, timeout))
        port = waiting[0].recv()
        for pipe, place in zip(waiting[1:], places[1:], strict=True):
            pipe.send((place, job, port, timeout))
        results, deadline = {}, time.monotonic() + timeout + 1.0
        while waiting:
            ready: list[Any] = wait(waiting, max(0.0, deadline - time.monotonic()))
            if not ready:
                return f"no answer within {timeout:g} s from rank(s) {[self.pipes.index(pipe) for pipe in waiting]}"
            rank = self.pipes.index(ready[0])
            try:
                results[rank] = ready[0].recv()
            except EOFError:
                results[rank] = "the process has died"
            if isinstance(results[rank], str):
                return f"rank {rank}: {results[rank]}"
            waiting.remove(ready[0])
        for pipe in self.pipes[: len(places)]:  # only now may rank 0 close the store
            pipe.send(None)
        return [results[rank] for rank in range(len(places))]

    def close(self) -> None:
        for process, pipe in zip(self.processes, self.pipes, strict=True):
            process.kill()
            process.join()
            pipe.close()
        self.pipes, self.processes = [], []


def _rank(server: Connection, inherited: list[Connection]) -> None:
    for pipe in inherited:
        pipe.close()
    warnings.simplefilter("ignore")
    for name in ("lightning.pytorch", "lightning.fabric"):
        logging.getLogger(name).setLevel(logging.ERROR)
    torch.backends.cudnn.allow_tf32 = False  # results are compared with the CPU's
    torch.backends.cudnn.deterministic = True
    environment = dict(os.environ)
    try:
        while True:
            _run_job(server, *server.recv())
            os.environ.clear()
            os.environ.update(environment)
    except EOFError:
        os._exit(0)


def _shared_store() -> dist.TCPStore:
    """A store that ``init_process_group`` finds by its port. With port 0 torch may confuse it with a closed one."""
    while True:
        with socket.socket() as free:
            free.bind((_HOST, 0))
            port = free.getsockname()[1]
        try:
            return dist.TCPStore(_HOST, port, is_master=True, wait_for_workers=False, multi_tenant=True)
        except dist.DistNetworkError as error:
            if "in use" not in str(error):  # otherwise another process was faster
                raise


def _run_job(server: Connection, place: Place, job: bytes, port: int, timeout: float) -> None:
    store = None
    if place.rank == 0:  # torch shares this store; ranks that find none would sleep before they try again
        store = _shared_store()
        port = store.port
        server.send(port)
    node, local = (place.rank, 0) if place.shares else (0, place.rank)
    os.environ.update(MASTER_PORT=str(port), NODE_RANK=str(node), LOCAL_RANK=str(local))
    if place.shares:
        os.environ.update(as_own_host(node))
    faulthandler.dump_traceback_later(timeout, file=sys.__stderr__ or sys.stderr)
    try:
        function, args = pickle.loads(job)
        server.send(pickle.dumps(function(place, *args)))
    except BaseException:
        server.send(traceback.format_exc())
    faulthandler.cancel_dump_traceback_later()
    server.recv()
    if dist.is_initialized():
        dist.destroy_process_group()
    gc.collect()  # each group of gloo has a thread that wakes up all the time

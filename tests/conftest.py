"""Real ranks for tests: processes that stay alive for a whole file, so that a test costs milliseconds."""

from __future__ import annotations

import contextlib
import faulthandler
import gc
import importlib
import io
import os
import pickle
import random
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator
from datetime import timedelta
from multiprocessing import connection, get_context
from pathlib import Path
from typing import Any

os.environ.setdefault("OMP_NUM_THREADS", "1")
gc.disable()  # importing torch and collecting tests create millions of objects that all stay

import numpy
import pytest
import torch
import torch.distributed as dist
from lightning.fabric.plugins.environments import lightning as lightning_environment
from torch.utils.data import BatchSampler, DataLoader

pytest.register_assert_rewrite("tests.support")  # so that a failed assertion there shows its values

from lightning_dopt import ProcessGroupWorld
from tests.support import parts, startup, versions
from tests.support.cost import Cost
from tests.support.full import FULL
from tests.support.ports import free_port

os.register_at_fork(after_in_child=gc.freeze)  # only the parent can delete its process groups
with contextlib.suppress(AttributeError, OSError):  # more processes than cores: see lightning_dopt/comm/threads.py
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
if not FULL and os.environ.get("SHORTCUTS") != "0":
    startup.skip_idle_work()
lightning_environment.find_free_network_port = free_port
torch.set_num_threads(1)
# Autograd counts devices at its first backward. Compilers register some, after which processes that are forked could not train.
torch.zeros(1, requires_grad=True).sum().backward()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--cost", type=int, default=0, metavar="N", help="print the N files and tests with most CPU time")
    parser.addoption("--part", choices=parts.PARTS, help="run the cases of `make test`, or all others")
    parser.addoption("--write-costs", action="store_true", help="write tests/costs.json, which selects the parts")
    parser.addoption("--all-extras", action="store_true", help="fail instead of skipping if a package is missing")


def pytest_configure(config: pytest.Config) -> None:
    """Parallel workers take files in the order of the collection, not those with the most tests first."""
    config.option.loadscopereorder = False
    if config.getoption("cost"):
        config.pluginmanager.register(Cost(config.getoption("cost")))
    if config.getoption("write_costs") and not hasattr(config, "workerinput"):
        config.pluginmanager.register(parts.Writer())
    if config.getoption("all_extras"):
        pytest.importorskip = lambda name, *_, **__: importlib.import_module(name)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    parts.select(config, items)
    versions.mark_shards(items)


def pytest_collection_finish(session: pytest.Session) -> None:
    """Keep the garbage collector away from modules and tests: it would search them again and again."""
    if len(session.items) > 20:
        startup.warm_up()
    gc.collect()
    gc.freeze()
    gc.set_threshold(50_000, 5, 5)
    gc.enable()


def _seed() -> None:
    """The same random numbers whichever tests ran before in this process."""
    random.seed(0)
    numpy.random.seed(0)
    torch.default_generator.manual_seed(0)  # torch.manual_seed notes the whole stack for each kind of GPU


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
            _seed()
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


@pytest.fixture(scope="module")
def ranks() -> Iterator[Callable[..., list[Any]]]:
    """``ranks(function, n, *args)``: the results of ``function(world, *args)`` on ``n`` gloo ranks, in rank order.

    The function must be importable by name (module level), arguments and results picklable. Every call gets a fresh
    :class:`ProcessGroupWorld`. If a rank raises, or does not answer in time, the ranks are killed and the test fails
    with that rank's traceback; the next call starts new ones. They end with the test file, because a thread of
    each gloo group wakes up every 10 ms, even without messages; for the same reason a test gets new ones if earlier
    tests have left many groups behind.
    """
    pools: dict[int, _Pool] = {}

    def call(function: Callable[..., Any], n: int = 4, *args: Any, timeout: float = 60.0) -> list[Any]:
        test = os.environ.get("PYTEST_CURRENT_TEST")
        if n in pools and pools[n].test != test and len(os.listdir(f"/proc/{pools[n].processes[0].pid}/task")) > 40:
            pools.pop(n).close()
        if n not in pools:
            pools[n] = _Pool(n)
        pools[n].test = test
        try:
            return pools[n].run(function, args, timeout)
        except BaseException:
            pools.pop(n).close()
            raise

    yield call
    for pool in pools.values():
        with contextlib.suppress(OSError):
            pool.close()


@pytest.fixture(autouse=True)
def _seeded() -> None:
    """Tests that draw without a seed of their own draw the same every time."""
    _seed()


@pytest.fixture(autouse=True)
def _nothing_stays() -> Iterator[None]:
    """A Trainer of one process leaves its group, its place and a hook that prefixes errors, which later processes would inherit."""
    hook = sys.excepthook
    places = {name: os.environ.get(name) for name in ("LOCAL_RANK", "NODE_RANK", "MASTER_ADDR", "MASTER_PORT")}
    yield
    sys.excepthook = hook
    torch.set_flush_denormal(False)  # loading a kernel that torch 2.4 has compiled turns it on
    for name, value in places.items():
        if value is None:
            os.environ.pop(name, None)
    if dist.is_initialized():
        dist.destroy_process_group()
    for base in (DataLoader, BatchSampler):
        if hasattr(base.__init__, "__wrapped__"):
            _unwrap(base)


def _unwrap(cls: type) -> None:
    """Undo Lightning's wrappers around a class and its subclasses: it leaves them in place if a hook for a loader raises."""
    for name in ("__init__", "__setattr__", "__delattr__"):
        while "lightning/fabric" in getattr(getattr(vars(cls).get(name), "__code__", None), "co_filename", ""):
            setattr(cls, name, vars(cls)[name].__wrapped__)
        if f"__old{name}" in vars(cls):
            delattr(cls, f"__old{name}")
    for subclass in cls.__subclasses__():
        _unwrap(subclass)

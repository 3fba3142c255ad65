"""Executors for the runs of a sweep: processes of this machine, and a cluster of Ray."""

from __future__ import annotations

import multiprocessing
import os
import threading
from collections.abc import Callable
from concurrent.futures import BrokenExecutor, Executor, Future, ThreadPoolExecutor
from importlib import import_module
from typing import Any

from typing_extensions import override

from lightning_dopt._utils.checks import check_int
from lightning_dopt.errors import RefusalError


def _required(package: str, owner: str) -> Any:
    try:
        return import_module(package)
    except ModuleNotFoundError as error:
        raise RefusalError(f"{owner}: needs {package}; pip install {package}") from error


class Processes(Executor):
    """Runs functions in processes of this machine, also lambdas and classes of a script.

    Each process has a pool of its own, since a pool ends all its tasks when one process is killed.

    Args:
        jobs: The number of processes. They divide the cores among them.
    """

    def __init__(self, jobs: int) -> None:
        self._threads = ThreadPoolExecutor(check_int("compare", "jobs", jobs, 1))
        self._loky = _required("loky", f"compare(jobs={jobs})")
        cores = max(1, self._loky.cpu_count() // jobs)
        self._environment = {"OMP_NUM_THREADS": os.environ.get("OMP_NUM_THREADS", str(cores))}
        self._pools: dict[int, Any] = {}

    @override
    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        return self._threads.submit(self._run, fn, args, kwargs)

    def _run(self, function: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        thread = threading.get_ident()
        if thread not in self._pools:
            self._pools[thread] = self._loky.ProcessPoolExecutor(
                1, env=self._environment, initializer=_use_default_start_method
            )
        try:
            return self._pools[thread].submit(function, *args, **kwargs).result()
        except BrokenExecutor:
            del self._pools[thread]
            raise

    @override
    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """With ``cancel_futures``, also end the functions that are running."""
        self._threads.shutdown(not cancel_futures, cancel_futures=cancel_futures)
        for pool in list(self._pools.values()):
            pool.shutdown(wait, kill_workers=cancel_futures)


def _use_default_start_method() -> None:
    """Undo that loky makes itself the start method, with which the workers of a DataLoader cannot start."""
    multiprocessing.set_start_method(None, force=True)


class RayExecutor(Executor):
    """Runs functions as tasks of Ray, which repeats the task of a worker that dies. Call ``ray.init`` first to choose a cluster.

    Args:
        **options: Those of a task, such as ``num_gpus=1``.
    """

    def __init__(self, **options: Any) -> None:
        remote = _required("ray", "RayExecutor").remote
        # Ray ends a worker after a task with a GPU, and so frees that GPU, only if the decorator has the options.
        self._task = remote(**options)(_call) if options else remote(_call)

    @override
    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        return self._task.remote(fn, args, kwargs).future()


def _call(function: Callable[..., Any], args: Any, kwargs: Any) -> Any:
    return function(*args, **kwargs)

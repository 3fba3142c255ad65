"""An event loop in a thread, so that uploads and downloads continue during training."""

from __future__ import annotations

import asyncio
import queue
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import ContextVar
from typing import Any, NamedTuple, TypeAlias, TypeVar

T = TypeVar("T")


class _CallRequest(NamedTuple):
    """A function that a coroutine wants the waiting thread to call."""

    function: Callable[[], Any]
    answer: Future[Any]


Requests: TypeAlias = "queue.SimpleQueue[_CallRequest | None]"

_requests: ContextVar[Requests] = ContextVar("requests")
"""Each call of ``run`` has its own, so that a later one never serves a coroutine that was cancelled."""


class EventLoopThread:
    """Runs coroutines in a thread of its own. They can hand work back to the thread that waits for them."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="lightning_dopt.sites", daemon=True)
        self._thread.start()

    def run(self, coroutine: Coroutine[Any, Any, T], idle: Callable[[], None] = lambda: None, every: float = 1.0) -> T:
        """Wait for a coroutine, and do what it asks for with :meth:`in_caller`. An error here cancels it.

        Args:
            coroutine: The coroutine to run.
            idle: Called whenever nothing has happened for ``every`` seconds.
            every: Seconds between two calls of ``idle``.
        """
        requests: Requests = queue.SimpleQueue()

        async def asking_here() -> T:
            _requests.set(requests)
            return await coroutine

        future = asyncio.run_coroutine_threadsafe(asking_here(), self._loop)
        future.add_done_callback(lambda _: requests.put(None))  # wakes the loop below
        try:
            while not future.done():
                try:
                    request = requests.get(timeout=every)
                except queue.Empty:
                    idle()
                    continue
                if request is None:
                    continue
                if request.answer.set_running_or_notify_cancel():
                    request.answer.set_result(request.function())
            return future.result()
        finally:
            future.cancel()

    def prepare_threads(self, prepare: Callable[[], None]) -> None:
        """Call a function in the thread of the loop, and in each worker thread that it uses from now on."""

        async def replace_workers() -> None:
            prepare()
            self._loop.set_default_executor(ThreadPoolExecutor(thread_name_prefix="asyncio", initializer=prepare))

        self.run(replace_workers())

    async def in_caller(self, function: Callable[[], T]) -> T:
        """Call a function in the thread that waits in :meth:`run`, which owns the module and the process groups."""
        answer: Future[T] = Future()
        _requests.get().put(_CallRequest(function, answer))
        return await asyncio.wrap_future(answer)

    def close(self) -> None:
        """Cancel all coroutines, and end the thread."""

        async def cancel() -> None:
            tasks = asyncio.all_tasks() - {asyncio.current_task()}
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

        self.run(cancel())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

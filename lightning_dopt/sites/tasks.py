"""The work of a site in the background, which must end with it and must not fail unnoticed."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine
from typing import Any, TypeVar

T = TypeVar("T")


class Tasks:
    """Keeps the tasks of a site until their errors have been raised."""

    def __init__(self) -> None:
        self._tasks: list[asyncio.Future[Any]] = []

    def spawn(self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Future[T]:
        """Start a task."""
        task = asyncio.ensure_future(coroutine)
        self._tasks.append(task)
        return task

    def raise_errors(self) -> None:
        """Raise the error of a task that has failed."""
        done = [task for task in self._tasks if task.done()]
        self._tasks = [task for task in self._tasks if task not in done]
        for task in done:
            with contextlib.suppress(asyncio.CancelledError):
                task.result()

    async def wait(self) -> None:
        """Wait for all tasks, and raise the error of one that has failed."""
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self.raise_errors()

    def cancel(self) -> None:
        """Cancel all tasks."""
        for task in self._tasks:
            task.cancel()

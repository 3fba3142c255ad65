"""Small tools for the tasks and sockets of the relay."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any

from lightning_dopt_command.store.client import running


async def is_set_within(event: asyncio.Event, seconds: float) -> bool:
    """Wait for an event, and return whether it has come in time. ``wait_for`` may lose a cancellation before Python 3.12."""
    with running(event.wait()) as waiting:
        await asyncio.wait(waiting, timeout=seconds)
    return event.is_set()


def keep_queue_short(connection: Any) -> None:
    """Let the system queue few unsent bytes for a socket. Receipts and short messages would wait behind them."""
    with suppress(OSError, AttributeError):  # not every system has the option
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, 128 << 10)


class Tasks:
    """Keeps tasks alive until they end or are cancelled together."""

    def __init__(self) -> None:
        self._running: set[asyncio.Task[None]] = set()

    def start(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the background."""
        task = asyncio.create_task(work)
        self._running.add(task)
        task.add_done_callback(self._running.discard)

    async def cancel(self) -> None:
        """Cancel all, and wait until they have ended."""
        while self._running:
            for task in self._running:
                task.cancel()
            await asyncio.wait(self._running, timeout=1.0)

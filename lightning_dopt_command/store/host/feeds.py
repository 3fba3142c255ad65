"""The host's side of the feeds: each client has one WebSocket, on which it hears of every change."""

from __future__ import annotations

import asyncio
import contextlib
import json
import time
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from aiohttp import WSMsgType, web

from lightning_dopt_command.store.host import wire
from lightning_dopt_command.store.host.frames import FrameEncoder
from lightning_dopt_command.store.host.journal import ChangeJournal
from lightning_dopt_command.store.host.listener import Connection

MESSAGE = 4096
"""Bytes of a message. A client hears nothing of a message until it is whole."""
VISITORS = 4096
"""Machines that the host remembers."""


class Visit(NamedTuple):
    """The name of a client's machine, and the time of its last message."""

    name: str
    time: float


class Feeds:
    """Serves the feeds, and knows when each machine was last heard."""

    def __init__(self, journal: ChangeJournal) -> None:
        self._journal = journal
        self.heard: dict[str, Visit] = {}
        """The last visit of each named client that has not said goodbye."""
        self._left: deque[str] = deque(maxlen=VISITORS)
        """The clients that have said goodbye. One may connect again, if the answer was lost."""
        self.served = 0
        """Bytes that the feeds have sent to other machines."""

    async def serve(
        self,
        socket: web.WebSocketResponse,
        connection: Connection,
        client: str,
        name: str,
        after: int | None,
        moving: Callable[[], list[str]],
    ) -> None:
        """Feed a client until it leaves.

        Args:
            socket: The prepared WebSocket.
            connection: Its connection.
            client: The client's random word.
            name: The name of its machine; empty if it only looks.
            after: The last change that the client has; ``None`` if it has nothing of this epoch.
            moving: Returns the client's requests that make progress.
        """
        sender = asyncio.create_task(self._send(socket, connection, after, moving))
        try:
            while True:
                self._hear(client, name)
                message = await connection.wait(socket.receive())
                if message.type is not WSMsgType.TEXT:
                    return
                if message.data == wire.GOODBYE:
                    self.heard.pop(client, None)
                    self._left.append(client)
                    with contextlib.suppress(ConnectionError):
                        await socket.send_str(wire.GOODBYE_HEARD)
        finally:
            sender.cancel()
            connection.cut()

    def _hear(self, client: str, name: str) -> None:
        if not name or client in self._left:
            return
        # A machine's new process takes the place of one that has crashed.
        others = [(other, last) for other, last in self.heard.items() if last.name != name]
        self.heard = dict([*others[-VISITORS:], (client, Visit(name, time.monotonic()))])

    async def _send(
        self, socket: web.WebSocketResponse, connection: Connection, after: int | None, moving: Callable[[], list[str]]
    ) -> None:
        encoder = FrameEncoder()
        reported = time.monotonic()
        with contextlib.suppress(ConnectionError):
            while True:
                # The event is taken before the sends, so that a change during them ends the wait below.
                grown = self._journal.grown
                data = encoder.encode(self._journal.frames(after))
                after = self._journal.sequence
                for start in range(0, len(data), MESSAGE):
                    await socket.send_bytes(data[start : start + MESSAGE])
                if not connection.is_own:
                    self.served += len(data)
                if time.monotonic() - reported >= wire.KEEPALIVE / 2:
                    reported = time.monotonic()
                    if requests := moving():
                        await socket.send_str(json.dumps(requests))
                with contextlib.suppress(asyncio.TimeoutError):
                    await asyncio.wait_for(grown.wait(), wire.KEEPALIVE)

"""The host's side of the launchers' WebSockets. It passes frames on, and keeps none for a machine that is away."""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from dataclasses import dataclass, field, replace

from aiohttp import WSMsgType, web

from lightning_dopt_command.relay import messages
from lightning_dopt_command.relay.messages import ROUTE, Report
from lightning_dopt_command.relay.roster import Roster
from lightning_dopt_command.relay.tasks import is_set_within
from lightning_dopt_command.store.host import wire
from lightning_dopt_command.store.host.handlers import RequestError
from lightning_dopt_command.store.host.listener import Connection

NAME_SECONDS = 5.0
"""Time in which the holder of a name must show that it lives. A machine that has lost its power closes no connection."""


@dataclass
class _Line:
    """The WebSocket of one launcher."""

    launch: str
    connection: Connection
    heard: int = 0
    """The number of its messages."""
    attempt: str = ""
    frames: deque[bytes] = field(default_factory=deque)
    queued: int = 0
    """The bytes of the frames."""
    has_news: asyncio.Event = field(default_factory=asyncio.Event)


class Switchboard:
    """Answers :data:`.messages.PATH`, in the host's thread. ``name`` and ``launch`` are those of its own launcher."""

    def __init__(self, roster: Roster, name: str, launch: str, is_lockstep: bool = False, seed: int = 0) -> None:
        self._seed = seed
        self._is_lockstep = is_lockstep
        self._own_name = name
        self._own_launch = launch
        self._roster = roster
        self._lines: dict[str, _Line] = {}
        self.view = self._present_view()
        """Any thread may read it."""

    async def answer(self, request: web.BaseRequest, connection: Connection) -> web.StreamResponse:
        """Serve a launcher until its connection ends."""
        name = request.query.get("name", "")
        line = _Line(request.query.get("launch", ""), connection)
        socket = web.WebSocketResponse(compress=False, max_msg_size=messages.LARGEST, timeout=1.0)
        if not (wire.NAME.fullmatch(name) and socket.can_prepare(request)):
            raise RequestError(400, "a launcher needs a name and a WebSocket")
        if await self._is_taken(name, line.launch):
            raise RequestError(messages.NAME_TAKEN, "another machine has this name")
        await socket.prepare(request)
        if name in self._lines:
            self._lines[name].connection.cut()
        self._lines[name] = line
        sending = asyncio.create_task(self._send(socket, line))
        try:
            with suppress(asyncio.TimeoutError, ValueError, RecursionError):
                await self._receive(socket, name, line)
        finally:
            sending.cancel()
            connection.cut()
            if self._lines.get(name) is line:
                del self._lines[name]
                self._roster.lose(name)
                self._publish()
        return socket

    async def _is_taken(self, name: str, launch: str) -> bool:
        if name == self._own_name:
            return launch != self._own_launch
        # The disks of Windows and macOS would take two such names for one.
        if any(other != name and other.lower() == name.lower() for other in (self._own_name, *self._lines)):
            return True
        holder = self._lines.get(name)
        if holder is None or holder.launch == launch:
            return False
        heard = holder.heard
        for _ in range(50):
            await asyncio.sleep(NAME_SECONDS / 50)
            if self._lines.get(name) is not holder:
                return await self._is_taken(name, launch)
            if holder.heard > heard + 1:  # one message may have been on its way
                return True
        return False

    async def _receive(self, socket: web.WebSocketResponse, name: str, line: _Line) -> None:
        while True:
            message = await line.connection.wait(socket.receive(messages.SILENCE))
            line.heard += 1
            if self._lines.get(name) is not line or message.type not in (WSMsgType.BINARY, WSMsgType.TEXT):
                return
            if message.type is WSMsgType.BINARY:
                self._pass_on(name, message.data)
                continue
            if message.data:
                self._hear(name, line, messages.parse(Report, message.data))
            self._publish()

    def _hear(self, name: str, line: _Line, report: Report) -> None:
        roster = self._roster
        roster.hear(name, report)
        is_new = report.attempt != line.attempt
        line.attempt = report.attempt
        if not (is_new and self._takes_part(name)):
            return
        # Frames in both directions may have been lost, so each side asks the other to repeat them.
        number = roster.names.index(name)
        for other_number, other in enumerate(roster.names):
            if other != name:
                self._pass_on(name, ROUTE.pack(other_number, number, roster.attempt.encode()))
                self._pass_on(other, ROUTE.pack(number, other_number, roster.attempt.encode()))

    def _takes_part(self, name: str) -> bool:
        line = self._lines.get(name)
        return line is not None and name in self._roster.names and line.attempt == self._roster.attempt != ""

    def _pass_on(self, name: str, frame: bytes) -> None:
        names = self._roster.names
        if len(frame) < ROUTE.size:
            raise ValueError("a frame is cut short")
        receiver, sender, _ = ROUTE.unpack_from(frame)
        if max(receiver, sender) >= len(names) or names[sender] != name:
            return
        if not (self._takes_part(name) and self._takes_part(names[receiver])):
            return
        line = self._lines[names[receiver]]
        if line.queued > 2 * messages.WINDOW * (len(names) - 1):
            # The senders repeat their frames once the receiver has connected again.
            line.connection.cut()
            return
        line.frames.append(frame)
        line.queued += len(frame)
        line.has_news.set()

    def _present_view(self) -> messages.View:
        return replace(self._roster.view(), is_lockstep=self._is_lockstep, seed=self._seed)

    def _publish(self) -> None:
        view = self._present_view()
        if view != self.view:
            self.view = view
            for line in self._lines.values():
                line.has_news.set()

    async def _send(self, socket: web.WebSocketResponse, line: _Line) -> None:
        told = None
        with suppress(ConnectionError):
            while True:
                line.has_news.clear()
                if told is not self.view:
                    told = self.view
                    await socket.send_str(messages.as_text(told))
                elif line.frames:
                    line.queued -= len(line.frames[0])
                    await socket.send_bytes(line.frames.popleft())
                    await asyncio.sleep(0)  # a send to a broken connection never waits
                elif not await is_set_within(line.has_news, messages.HEARTBEAT):
                    await socket.send_str("")

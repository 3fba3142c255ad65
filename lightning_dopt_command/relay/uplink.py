"""A launcher's WebSocket to its host. It is opened again whenever it breaks."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from typing import Any

import aiohttp

from lightning_dopt_command.relay import messages
from lightning_dopt_command.relay.channels import Channels
from lightning_dopt_command.relay.messages import Report, View
from lightning_dopt_command.relay.tasks import is_set_within, keep_queue_short
from lightning_dopt_command.store.host.dialer import FAILURES, Dialer, proxy_for
from lightning_dopt_command.store.host.invitation import Invitation
from lightning_dopt_command.store.host.resolver import Resolver

_FIRST_PAUSE, _LONGEST_PAUSE = 0.05, 2.0
_UNKNOWN_REQUEST = 400


class Uplink:
    """Sends this machine's report and frames, and receives the host's view and the frames of other machines.

    Args:
        invitation: Names the host.
        name: This machine.
        launch: A random word that tells this launcher from another with the same name.
    """

    def __init__(self, invitation: Invitation, name: str, launch: str) -> None:
        self._invitation = invitation
        self._proxy = proxy_for(invitation)
        self._launch = launch
        self.name = name
        self.report = Report()
        self.view = View()
        self.channels: Channels | None = None
        self.has_news = asyncio.Event()
        """Set when there is something to send."""
        self.is_connected = False
        self.taken_name = ""
        """The last name that the host has refused."""
        self.has_old_host = False
        """Whether the host runs a release that has no such WebSocket, and so cannot name itself."""

    def tell(self, **changes: Any) -> None:
        """Change fields of the report."""
        self.report = replace(self.report, **changes)
        self.has_news.set()

    async def run(self) -> None:
        """Keep the connection until this is cancelled."""
        pause = _FIRST_PAUSE
        async with Dialer(self._invitation, self._proxy, self._launch, Resolver()) as dialer:
            while True:
                with suppress(*FAILURES, ValueError):
                    await self._connect(dialer)
                dialer.abort()
                pause = _FIRST_PAUSE if self.is_connected else min(2 * pause, _LONGEST_PAUSE)
                self.is_connected = False
                await asyncio.sleep(pause)

    async def _connect(self, dialer: Dialer) -> None:
        query = {"name": self.name, "launch": self._launch}
        try:
            socket = await asyncio.wait_for(dialer.websocket(messages.PATH, params=query), messages.SILENCE)
        except aiohttp.WSServerHandshakeError as error:
            self.has_old_host = error.status == _UNKNOWN_REQUEST
            if error.status == messages.NAME_TAKEN:
                self.taken_name = query["name"]
            return
        self.has_old_host = False
        keep_queue_short(socket.get_extra_info("socket"))
        sending = asyncio.create_task(self._send(socket))
        try:
            await self._receive(socket)
        finally:
            sending.cancel()
            if self.channels is not None:
                self.channels.disconnected()

    async def _receive(self, socket: aiohttp.ClientWebSocketResponse[bool]) -> None:
        while True:
            message = await socket.receive(messages.SILENCE)
            if message.type is aiohttp.WSMsgType.BINARY:
                if self.channels is not None:
                    self.channels.take(message.data)
            elif message.type is not aiohttp.WSMsgType.TEXT:
                return
            elif message.data:
                self.view = messages.parse(View, message.data)
                self.is_connected = True

    async def _send(self, socket: aiohttp.ClientWebSocketResponse[bool]) -> None:
        told = None
        with suppress(*FAILURES):
            while True:
                self.has_news.clear()
                if told != self.report:
                    told = self.report
                    await socket.send_str(messages.as_text(told))
                elif self.channels is not None and (frame := self.channels.next_frame()):
                    await socket.send_bytes(frame)
                    await asyncio.sleep(0)  # a send to a broken connection never waits
                elif not await is_set_within(self.has_news, messages.HEARTBEAT):
                    await socket.send_str("")

"""Connections between the sockets of this machine's ranks and those of other machines, for one attempt."""

from __future__ import annotations

import asyncio
import itertools
import socket
import struct
from contextlib import suppress
from typing import Any

from typing_extensions import override

from lightning_dopt_command.relay import messages
from lightning_dopt_command.relay.channels import Channels
from lightning_dopt_command.relay.client import LONGEST_LINE, LOOPBACK
from lightning_dopt_command.relay.key_values import KeyValues
from lightning_dopt_command.relay.tasks import Tasks

STORE = 0
"""Stands for the key-value store in the place of a port."""
MOST = 8192
"""Connections of one machine."""
_HEAD = struct.Struct("!Bq")
"""The kind of a message, and the sender's number for the connection. The side that has dialed has the positive one."""
_OPEN, _DATA, _CLOSE = range(3)


class _RankReader(asyncio.StreamReader):
    """Keeps the bytes that have come before a reset, which is how gloo ends its connections."""

    @override
    def set_exception(self, exc: BaseException) -> None:
        self.feed_eof()


async def _open_to_rank(**where: Any) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    loop = asyncio.get_running_loop()
    reader = _RankReader()
    transport, protocol = await loop.create_connection(lambda: asyncio.StreamReaderProtocol(reader), **where)
    return reader, asyncio.StreamWriter(transport, protocol, reader, loop)


class Streams:
    """Carries connections over the channels. Other machines reach only the store and the :attr:`announced` ports."""

    def __init__(self, channels: Channels) -> None:
        self._channels = channels
        self.announced: set[int] = set()
        """The ports on loopback at which this machine's ranks wait for others."""
        self.shared_store = KeyValues()
        """That of machine 0 is the store of all ranks."""
        self.own_store = KeyValues()
        self._writers: dict[tuple[int, int], asyncio.StreamWriter] = {}
        self._to_store: set[tuple[int, int]] = set()
        self._numbers = itertools.count(1)
        self.tasks = Tasks()
        for machine in channels.to:
            self.tasks.start(self._deliver(machine))

    @property
    def carried(self) -> int:
        """A count that grows while a transfer from or to this machine makes progress."""
        return sum(channel.carried for channel in self._channels.to.values())

    def is_flushed(self, machine: int) -> bool:
        """Return whether the ranks' connections to a machine have ended, and their last bytes have arrived."""
        of_ranks = self._writers.keys() - self._to_store
        return self._channels.to[machine].is_flushed and all(other != machine for other, _ in of_ranks)

    def forward(self, machine: int, port: int) -> int:
        """Return a port on loopback that leads one connection to a port of another machine."""
        listener = socket.create_server((LOOPBACK, 0))
        listener.setblocking(False)

        async def accept() -> None:
            with listener:
                accepted, _ = await asyncio.get_running_loop().sock_accept(listener)
            accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await self.dial(machine, port, *await _open_to_rank(sock=accepted))

        self.tasks.start(accept())
        return int(listener.getsockname()[1])

    async def dial(self, machine: int, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Carry a local connection to a port of another machine, until it ends."""
        stream = next(self._numbers)
        self._writers[machine, stream] = writer
        await self._send(machine, _OPEN, stream, port.to_bytes(2, "big"))
        await self._carry(machine, stream, reader)

    async def close(self) -> None:
        """End all connections."""
        await self.tasks.cancel()
        for writer in self._writers.values():
            writer.transport.abort()
        self._writers.clear()

    async def _send(self, machine: int, kind: int, stream: int, data: bytes = b"") -> None:
        await self._channels.to[machine].send(_HEAD.pack(kind, stream) + data)

    async def _carry(self, machine: int, stream: int, reader: asyncio.StreamReader) -> None:
        with suppress(OSError):
            while data := await reader.read(messages.CHUNK):
                await self._send(machine, _DATA, stream, data)
        await self._send(machine, _CLOSE, stream)
        self._writers.pop((machine, stream)).close()
        self._to_store.discard((machine, stream))

    async def _deliver(self, machine: int) -> None:
        while True:
            message = await self._channels.to[machine].receive()
            if len(message) < _HEAD.size:
                continue
            kind, theirs = _HEAD.unpack_from(message)
            data = message[_HEAD.size :]
            writer = self._writers.get((machine, -theirs))
            if writer is None:
                if kind == _OPEN and theirs > 0:
                    await self._answer(machine, -theirs, int.from_bytes(data, "big"))
            elif kind == _CLOSE:
                writer.close()
            elif not writer.is_closing():
                with suppress(OSError):  # the task that reads tells the other side
                    writer.write(data)
                    await writer.drain()

    async def _answer(self, machine: int, stream: int, port: int) -> None:
        try:
            reader, self._writers[machine, stream] = await self._connect(port)
        except OSError:
            await self._send(machine, _CLOSE, stream)
            return
        if port == STORE:
            self._to_store.add((machine, stream))
        self.tasks.start(self._carry(machine, stream, reader))

    async def _connect(self, port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        if len(self._writers) >= MOST or port not in (STORE, *self.announced):
            raise ConnectionRefusedError
        if port != STORE:
            return await _open_to_rank(host=LOOPBACK, port=port)
        near, far = socket.socketpair()
        self.tasks.start(self.shared_store.serve(*await asyncio.open_connection(sock=far, limit=LONGEST_LINE)))
        return await asyncio.open_connection(sock=near)

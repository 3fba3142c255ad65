"""Hosts on loopback, and a relay in front of one that breaks like a real link."""

from __future__ import annotations

import asyncio
import contextlib
import math
import multiprocessing
import signal

from lightning_dopt_command.store.host.server import Host
from lightning_dopt_command.store.host.store import HostStore

LOOPBACK = "127.0.0.1"
FORK = multiprocessing.get_context("fork")


class HostProcess:
    """A host in a process of its own, which can be killed."""

    def __init__(self, folder, port=0):
        ours, theirs = FORK.Pipe()

        def serve():
            host = Host(folder, port, LOOPBACK)
            host.start()
            theirs.send(host.invitation(LOOPBACK))
            while True:
                signal.pause()

        self._process = FORK.Process(target=serve, daemon=True)
        self._process.start()
        theirs.close()
        self.invitation = ours.recv()

    def kill(self):
        self._process.kill()
        self._process.join()


@contextlib.asynccontextmanager
async def client(invitation, name="", **options):
    store = HostStore(invitation, name, **options)
    try:
        yield store
    finally:
        await store.close()


async def retried(function, *arguments):
    """Repeat a call as ``Client`` does."""
    while True:
        with contextlib.suppress(OSError):
            return await function(*arguments)
        await asyncio.sleep(0.02)


async def until(condition):
    while not condition():
        await asyncio.sleep(0.01)


async def appeared(store, key):
    while (content := await retried(store.get, key)) is None:
        await store.changed(60.0)
    return content


class Relay:
    """Forwards connections to a port, and counts their bytes. As a ``proxy`` it first expects ``CONNECT``."""

    def __init__(self, target, proxy=False, host=LOOPBACK):
        self.host = host
        self.target, self.proxy = target, proxy
        self.heads = []
        self.bytes = {"up": 0, "down": 0}
        self.connections = 0
        self.resets = 0
        self.reset_every = math.inf
        """Bytes after which all connections are reset."""
        self.silent_after = math.inf
        """Bytes after which the link is down."""
        self.pause = 0.0
        """Seconds for each block of 16 KiB."""
        self.is_down = False
        self.open, self.lost = [], set()
        """The writers of all connections, oldest first, and of those that pass nothing any more."""
        self._since_reset = 0

    async def __aenter__(self):
        self._server = await asyncio.start_server(self._serve, LOOPBACK, 0)
        self.address = f"{LOOPBACK}:{self._server.sockets[0].getsockname()[1]}"
        return self

    async def __aexit__(self, *_):
        self._server.close()
        self.reset()
        await until(lambda: not self.open)

    def reset(self):
        self.resets += 1
        self._since_reset = 0
        for writer in self.open:
            writer.transport.abort()

    def forget(self):
        """Lose all connections without a word, as a router does that has got a new address."""
        self.lost.update(self.open)

    def go_down(self):
        self.is_down, self.silent_after = True, math.inf
        self.forget()

    async def _serve(self, reader, writer):
        self.connections += 1
        writers = [writer]
        self.open.append(writer)
        if self.is_down:
            self.lost.add(writer)
        try:
            if self.proxy:
                self.heads.append((await reader.readuntil(b"\r\n\r\n")).decode())
                writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
            far_reader, far_writer = await asyncio.open_connection(self.host, self.target)
            writers.append(far_writer)
            await asyncio.gather(
                self._pump("up", reader, far_writer, writer), self._pump("down", far_reader, writer, writer)
            )
        except (OSError, asyncio.IncompleteReadError):
            pass
        finally:
            self.open.remove(writer)
            for each in writers:
                each.transport.abort()

    async def _pump(self, direction, reader, writer, connection):
        with contextlib.suppress(OSError):
            while data := await reader.read(1 << 14):
                if connection in self.lost:
                    continue
                self.bytes[direction] += len(data)
                self._since_reset += len(data)
                writer.write(data)
                await writer.drain()
                await asyncio.sleep(self.pause * len(data) / (1 << 14))
                if self._since_reset > self.reset_every:
                    self.reset()
                if sum(self.bytes.values()) > self.silent_after:
                    self.go_down()
        if direction == "up" or connection not in self.lost:
            writer.close()

"""The host: serves the objects of a folder on one port, from a thread of its own."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from pathlib import Path

from aiohttp import web
from aiohttp.http import HttpProcessingError

from lightning_dopt_command.errors import as_refusal
from lightning_dopt_command.store.host import locks, wire
from lightning_dopt_command.store.host.handlers import Handlers, Routes
from lightning_dopt_command.store.host.identity import HostIdentity
from lightning_dopt_command.store.host.invitation import Invitation, split_address
from lightning_dopt_command.store.host.listener import IDLE_SECONDS, Listener, listen
from lightning_dopt_command.store.host.objects import Objects
from lightning_dopt_command.store.log import RUN, STOP
from lightning_dopt_command.store.series import prefix
from lightning_dopt_command.system import files, limits

LOCK = "host.lock"
CHORES_SECONDS = 1.0
PACKING_SECONDS = 30.0


def _is_own_fault(record: logging.LogRecord) -> bool:
    """Keep malformed requests and lost connections out of the terminal."""
    if not record.exc_info:
        return True
    _, error, _ = record.exc_info
    return not isinstance(error, HttpProcessingError | ConnectionError)


_log = logging.getLogger("lightning_dopt.host")
_log.addFilter(_is_own_fault)


class Host:
    """A store for the machines that have its invitation.

    Args:
        folder: Holds the identity, and the objects in ``objects``, which is also a folder store.
        port: The TCP port; 0 takes a free one.
        bind: The address to listen on; empty for all.
        name: The name under which this machine trains. That client is told how many bytes the host has sent to the others.
        routes: Further requests that the host answers, in its own thread.
    """

    def __init__(
        self,
        folder: str | os.PathLike[str],
        port: int = 0,
        bind: str = "",
        *,
        name: str = "",
        routes: Routes | None = None,
    ) -> None:
        self._routes = routes
        self.folder = Path(folder).expanduser().absolute()
        self.port = port
        self._name = name
        self._bind = bind
        self._identity: HostIdentity | None = None
        self._handlers: Handlers | None = None
        self._started = contextlib.ExitStack()
        self._is_ending = False
        self._wake: Callable[[], object] = lambda: None

    def start(self) -> None:
        """Open the port, and return when the host answers.

        Raises:
            OSError: the port or the folder cannot be used, or another host serves the folder.
        """
        with contextlib.ExitStack() as stack:
            self.folder.mkdir(parents=True, exist_ok=True)
            lock = stack.enter_context((self.folder / LOCK).open("ab"))
            if not files.lock(lock.fileno()):
                raise as_refusal(OSError(f"another host serves {self.folder}; stop it, or use a different --dir"))
            self._identity = identity = HostIdentity.of(self.folder)
            port = stack.enter_context(listen(self._bind, self.port))
            self.port = port.getsockname()[1]
            self._is_ending = False
            ready: Future[None] = Future()
            thread = threading.Thread(target=self._run, args=(port, identity, ready), name="dopt host", daemon=True)
            thread.start()
            ready.result()
            # The stack unwinds in reverse: the thread is asked to end and is joined before its port closes.
            stack.callback(thread.join)
            stack.callback(self._ask_to_end)
            self._started = stack.pop_all()

    def stop(self) -> None:
        """Close the port and all connections. Everything that the host has confirmed is on the disk."""
        self._started.close()

    def invitation(self, address: str) -> Invitation:
        """Return the invitation for machines that reach this one at ``HOST`` or ``HOST:PORT``.

        Raises:
            ValueError: ``address`` is no such address.
            RuntimeError: the host has not been started.
        """
        if self._identity is None:
            raise RuntimeError("a host has an invitation only after start()")
        return Invitation(*split_address(address, self.port), self._identity.fingerprint, self._identity.secret)

    def visitors(self) -> dict[str, float]:
        """Return the seconds since each machine was last heard, by name. One that has closed its store is left out."""
        if self._handlers is None:
            return {}
        return {name: time.monotonic() - heard for name, heard in list(self._handlers.feeds.heard.values())}

    def _ask_to_end(self) -> None:
        self._is_ending = True
        with contextlib.suppress(RuntimeError):  # during a pause there is no event loop
            self._wake()

    def _run(self, port: socket.socket, identity: HostIdentity, ready: Future[None]) -> None:
        try:
            # After a pause for `dopt rewind`, the host reads its folder again.
            while not self._is_ending:
                with locks.serving(self.folder):
                    limits.serve(self._serve(port, identity, ready))
        except Exception as error:
            if ready.done():
                raise
            ready.set_exception(error)

    async def _serve(self, port: socket.socket, identity: HostIdentity, ready: Future[None]) -> None:
        objects = Objects(self.folder)
        listener = Listener(port, identity.context, identity.secret)
        self._handlers = handlers = Handlers(listener, objects, self._name, self._routes)
        server = web.Server(
            handlers.answer,
            logger=_log,
            access_log=None,
            keepalive_timeout=2 * IDLE_SECONDS,  # the listener comes first
            lingering_time=0,
            auto_decompress=False,
            read_bufsize=wire.BLOCK // 2,
        )
        accepting = asyncio.create_task(listener.accept(server))
        packing = asyncio.create_task(_keep_packing(objects))
        ending = asyncio.Event()
        self._wake = partial(asyncio.get_running_loop().call_soon_threadsafe, ending.set)
        if not ready.done():
            ready.set_result(None)
        while not self._is_ending and not locks.should_pause(self.folder):
            listener.cut_idle()
            with contextlib.suppress(OSError):  # requests report a failing disk
                handlers.uploads.expire()
                await _notice_stops(objects)
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(ending.wait(), CHORES_SECONDS)
        accepting.cancel()
        packing.cancel()
        await listener.close()
        await server.shutdown(1.0)


async def _keep_packing(objects: Objects) -> None:
    while True:
        await asyncio.sleep(PACKING_SECONDS)
        with contextlib.suppress(OSError):  # requests report a failing disk
            await objects.pack()


async def _notice_stops(objects: Objects) -> None:
    """Look for requests that `dopt stop` has written to the folder itself, in each run."""
    await objects.notice(STOP)
    number = 2
    while prefix(number) + RUN in objects.journal.index.entries:
        await objects.notice(prefix(number) + STOP)
        number += 1

"""The port of a host: accepts connections, and limits their number and their idle time."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import socket
import ssl
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import TypeVar

from lightning_dopt_command.errors import as_refusal
from lightning_dopt_command.store.host import wire
from lightning_dopt_command.store.host.gate import CredentialGate
from lightning_dopt_command.store.host.tls import Tls
from lightning_dopt_command.system import limits

T = TypeVar("T")

STRANGERS = 256
"""Connections that have not shown the secret yet."""
STRANGER_SECONDS = 15.0
"""Time for the handshake and the headers of the first request."""
ADMITTED = 2048
"""Connections that have shown the secret, if the process may open enough files."""
IDLE_SECONDS = 90.0
"""Time for which an admitted connection may move no bytes."""


@dataclass(eq=False)
class Connection:
    """An accepted socket."""

    socket: socket.socket
    address: str
    congestion: str
    admitted: bool = False
    is_own: bool = False
    """Whether its client runs on the hosting machine. The address does not tell, since a tunnel ends on loopback."""
    waiting_since: float | None = field(default_factory=time.monotonic)
    """Since when the host has waited for the client; ``None`` while the host works on a request."""

    @property
    def quiet(self) -> float:
        """Seconds for which the host has waited for the client."""
        if self.waiting_since is None:
            return 0.0
        return time.monotonic() - self.waiting_since

    async def wait(self, transfer: Awaitable[T]) -> T:
        """Await a read or a write. Only this time of a request counts as idle."""
        self.waiting_since = time.monotonic()
        try:
            return await transfer
        finally:
            self.waiting_since = None

    def cut(self) -> None:
        """End the connection at any stage. The event loop notices it, and closes the socket."""
        with contextlib.suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)


def listen(bind: str, port: int) -> socket.socket:
    """Open a port on an address, or on all addresses of IPv4 and IPv6 if ``bind`` is empty.

    Raises:
        OSError: the port is taken or forbidden, or the address is not this machine's.
    """
    both = bind in ("", "::") and socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if both or ":" in bind else socket.AF_INET
    try:
        return socket.create_server((bind, port), family=family, backlog=STRANGERS, dualstack_ipv6=both)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            line = f"port {port} is in use; stop the program that uses it, or pass a different --port"
        elif error.errno == errno.EACCES:
            line = f"this user may not open port {port}; use a --port above 1023"
        else:
            line = f"cannot listen on {bind!r}, port {port}; use an address of this machine ({error})"
        raise as_refusal(OSError(line)) from error


class Listener:
    """Hands the connections of a port to HTTP protocols, once they have passed a :class:`CredentialGate`.

    Args:
        port: The listening socket.
        context: The settings of TLS.
        secret: The secret of the invitation.
    """

    def __init__(self, port: socket.socket, context: ssl.SSLContext, secret: bytes) -> None:
        self._port = port
        self._context = context
        self.credential = wire.authorization(secret).encode()
        self.connections: dict[asyncio.BaseProtocol, Connection] = {}
        """Oldest first."""
        self._handshakes: set[asyncio.Task[None]] = set()
        # Each may hold an object's file besides its socket.
        self._most_admitted = int(min(ADMITTED, max(64, (limits.open_files() - STRANGERS - 64) / 2)))

    async def accept(self, protocols: Callable[[], asyncio.Protocol]) -> None:
        """Accept connections until this is cancelled."""
        loop = asyncio.get_running_loop()
        self._port.setblocking(False)
        while True:
            try:
                accepted, address = await loop.sock_accept(self._port)
            except OSError:  # reset already, or the process has too many files
                await asyncio.sleep(0.05)
                continue
            self._make_room()
            protocol = protocols()
            self.connections[protocol] = Connection(accepted, address[0], wire.set_congestion(accepted))
            task = asyncio.create_task(self._shake_hands(protocol, accepted))
            self._handshakes.add(task)
            task.add_done_callback(self._handshakes.discard)
            await asyncio.sleep(0)  # a flood of connections must not starve the requests

    def admit(self, connection: Connection) -> bool:
        """Note that a connection has shown the secret, and return whether there is room for it."""
        if not connection.admitted:
            self._forget_closed()
            connection.admitted = sum(other.admitted for other in self.connections.values()) < self._most_admitted
        return connection.admitted

    def cut_idle(self) -> None:
        """End the connections that have been quiet for too long."""
        self._forget_closed()
        for connection in self.connections.values():
            limit = IDLE_SECONDS if connection.admitted else STRANGER_SECONDS
            if connection.quiet > limit:
                connection.cut()

    async def close(self) -> None:
        """End all connections."""
        for connection in self.connections.values():
            connection.cut()
        await asyncio.gather(*self._handshakes)

    async def _shake_hands(self, protocol: asyncio.Protocol, accepted: socket.socket) -> None:
        tls = Tls(CredentialGate(self.credential, protocol), self._context)
        try:
            accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await asyncio.get_running_loop().connect_accepted_socket(lambda: tls, accepted)
        except OSError:
            self.connections.pop(protocol, None)
            accepted.close()

    def _make_room(self) -> None:
        """Cut the oldest stranger of the address that has the most, so that one address cannot keep the others out."""
        self._forget_closed()
        strangers = {protocol: other for protocol, other in self.connections.items() if not other.admitted}
        if len(strangers) < STRANGERS:
            return
        ((address, _),) = Counter(other.address for other in strangers.values()).most_common(1)
        oldest = next(protocol for protocol, other in strangers.items() if other.address == address)
        self.connections.pop(oldest).cut()

    def _forget_closed(self) -> None:
        self.connections = {key: other for key, other in self.connections.items() if other.socket.fileno() >= 0}

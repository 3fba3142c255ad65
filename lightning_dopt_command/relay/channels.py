"""Messages between two machines: each arrives once and in order, however often a WebSocket breaks.

A sender numbers its messages, and keeps each until the receiver has used it. So :data:`.messages.WINDOW` bounds the memory
of the sender, of the host and of the receiver.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import struct
from collections import deque
from collections.abc import Callable

from lightning_dopt_command.relay import messages
from lightning_dopt_command.relay.messages import ROUTE

_HEAD = struct.Struct("!BQQ")
"""The kind of a frame, the number of a message, and how many messages of the other direction have been used."""
_MESSAGE, _RECEIPT, _REPEAT = range(3)
_OVERHEAD = 128
"""Bytes that each message counts beyond its length, so that the window also bounds the number of small ones."""
_RECEIPT_SECONDS = 0.1
"""Time for which a receipt waits for a message to travel with."""
_UNSENT = 4
"""Messages that wait for the link. With few, a short message of one connection need not wait for a long one of another."""
_BULK = 1024
"""Bytes from which a message counts as a part of a transfer. The requests of ranks that only wait are shorter."""
_PLAIN, _SEALED = b"\0", b"\1"
_NONCE = 12


class Channel:
    """Both directions between this machine and another. ``wake`` is called when there is a frame to send."""

    def __init__(self, wake: Callable[[], object]) -> None:
        self._wake = wake
        self.carried = 0
        """The parts of transfers that have arrived, in both directions."""
        self._kept: deque[bytes] = deque()
        self._kept_bytes = 0
        self._confirmed = 0
        self._next = 0
        """The number of the next message for the link."""
        self.is_paused = False
        """Whether messages may have been lost. Further ones would only fill the link, until the receiver says which."""
        self._turn = asyncio.Lock()
        self._has_room = asyncio.Event()

        self._inbox: asyncio.Queue[bytes] = asyncio.Queue()
        self._inbox_bytes = 0
        self._received = 0
        self._used = 0
        self._unreported_bytes = 0
        self._owes_receipt = False
        self._asks_to_repeat = False

    @property
    def is_flushed(self) -> bool:
        """Whether both sides know that all messages have been used."""
        return not (self._kept or self._unreported_bytes)

    @property
    def _unsent(self) -> int:
        return self._confirmed + len(self._kept) - self._next

    async def send(self, message: bytes) -> None:
        """Queue a message, as soon as the window has room for it."""
        async with self._turn:
            while self._kept_bytes + _cost(message) > messages.WINDOW or self._unsent >= _UNSENT:
                self._has_room.clear()
                await self._has_room.wait()
            self._kept.append(message)
            self._kept_bytes += _cost(message)
        self._wake()

    async def receive(self) -> bytes:
        """Return the next message, which makes room in the sender's window."""
        message = await self._inbox.get()
        if not self._unreported_bytes:
            asyncio.get_running_loop().call_later(_RECEIPT_SECONDS, self._send_receipt)
        self._inbox_bytes -= _cost(message)
        self._used += 1
        self._unreported_bytes += _cost(message)
        if self._unreported_bytes > messages.WINDOW // 8:
            self._send_receipt()
        return message

    def _send_receipt(self) -> None:
        if self._unreported_bytes:
            self._owes_receipt = True
            self._wake()

    def reconnected(self) -> None:
        """Ask the other machine to continue with the first message that is missing here."""
        self._asks_to_repeat = self.is_paused = True
        self._wake()

    def next_body(self) -> bytes | None:
        """Return the contents of the next frame, if there is one."""
        if self._asks_to_repeat:
            body = _HEAD.pack(_REPEAT, self._received, self._used)
        elif self._unsent and not self.is_paused:
            body = _HEAD.pack(_MESSAGE, self._next, self._used) + self._kept[self._next - self._confirmed]
            self._next += 1
            self._has_room.set()
        elif self._owes_receipt:
            body = _HEAD.pack(_RECEIPT, 0, self._used)
        else:
            return None
        self._asks_to_repeat = self._owes_receipt = False
        self._unreported_bytes = 0
        return body

    def take(self, body: bytes) -> None:
        """Take the contents of a frame. A message out of order is dropped, since it will be repeated."""
        kind, number, used = _HEAD.unpack_from(body)
        while self._kept and self._confirmed < used:
            self.carried += len(self._kept[0]) >= _BULK
            self._kept_bytes -= _cost(self._kept.popleft())
            self._confirmed += 1
        if kind == _REPEAT:
            self.is_paused = False
            self._next = min(number, self._confirmed + len(self._kept))
            self._wake()
        self._next = max(self._next, self._confirmed)
        self._has_room.set()
        if kind == _MESSAGE and number == self._received and self._inbox_bytes < messages.WINDOW:
            message = body[_HEAD.size :]
            self.carried += len(message) >= _BULK
            self._received += 1
            self._inbox_bytes += _cost(message)
            self._inbox.put_nowait(message)


def _cost(message: bytes) -> int:
    return len(message) + _OVERHEAD


class Channels:
    """The channels of one machine in one attempt.

    Args:
        attempt: The word of the attempt.
        number: This machine.
        machines: The number of machines.
        wake: Called when there is a frame to send.
        secret: Seals the frames, so that the host can neither read nor change them.
    """

    def __init__(self, attempt: str, number: int, machines: int, wake: Callable[[], object], secret: str = "") -> None:
        self._attempt = attempt.encode()
        self._number = number
        self.to = {other: Channel(wake) for other in range(machines) if other != number}
        self._order = deque(self.to)
        self.unreadable: set[int] = set()
        """The machines that have another secret."""
        self._cipher = None
        if secret:
            from cryptography.hazmat.primitives.ciphers.aead import AESGCM

            key = hashlib.scrypt(secret.encode(), salt=self._attempt, n=2**15, r=8, p=1, maxmem=2**26, dklen=32)
            self._cipher = AESGCM(key)

    def disconnected(self) -> None:
        """Note that this machine's WebSocket has broken."""
        for channel in self.to.values():
            channel.is_paused = True

    def next_frame(self) -> bytes | None:
        """Return the next frame for the host, if there is one. The channels take turns."""
        for _ in range(len(self._order)):
            self._order.rotate()
            body = self.to[self._order[0]].next_body()
            if body is not None:
                route = ROUTE.pack(self._order[0], self._number, self._attempt)
                return route + self._seal(route, body)
        return None

    def take(self, frame: bytes) -> None:
        """Take a frame from the host."""
        route, sealed = frame[: ROUTE.size], frame[ROUTE.size :]
        if len(route) < ROUTE.size:
            return
        receiver, sender, attempt = ROUTE.unpack(route)
        if (receiver, attempt) != (self._number, self._attempt) or sender not in self.to:
            return
        if not sealed:
            self.to[sender].reconnected()
            return
        body = self._open(route, sealed)
        if len(body) < _HEAD.size:
            self.unreadable.add(sender)
        else:
            self.to[sender].take(body)

    def _seal(self, route: bytes, body: bytes) -> bytes:
        if self._cipher is None:
            return _PLAIN + body
        nonce = os.urandom(_NONCE)
        return _SEALED + nonce + self._cipher.encrypt(nonce, body, route)

    def _open(self, route: bytes, sealed: bytes) -> bytes:
        """Return the body of a frame; nothing if the secret does not fit."""
        mark, rest = sealed[:1], sealed[1:]
        if self._cipher is None:
            return rest if mark == _PLAIN else b""
        from cryptography.exceptions import InvalidTag

        try:
            return self._cipher.decrypt(rest[:_NONCE], rest[_NONCE:], route)
        except (InvalidTag, ValueError):
            return b""

"""A slow link without root: a relay on loopback that limits the bandwidth and delays the bytes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

LOOPBACK = "127.0.0.1"
NOT_EMULATED = "packet loss, TCP's slow start and headers, and NAT"
_CHUNK = 16 << 10
_QUEUED_SECONDS = 0.01
"""A connection may be ahead of the link by so much, so that a late timer costs no bandwidth."""


class Direction:
    """One direction of the link. All connections share its bandwidth.

    Args:
        mbit: The bandwidth in Mbit/s.
        delay: The seconds that a byte travels.
    """

    def __init__(self, mbit: float, delay: float) -> None:
        self.bytes = 0
        self._rate = mbit * 1e6 / 8
        self._delay = delay
        self._free_at = 0.0

    async def carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Pass on the bytes of one connection, and then close it."""
        clock = asyncio.get_running_loop().time
        in_flight: asyncio.Queue[tuple[float, bytes] | None] = asyncio.Queue()

        async def send() -> None:
            with suppress(OSError):
                while chunk := await reader.read(_CHUNK):
                    self.bytes += len(chunk)
                    self._free_at = max(self._free_at, clock()) + len(chunk) / self._rate
                    in_flight.put_nowait((self._free_at + self._delay, chunk))
                    await asyncio.sleep(self._free_at - _QUEUED_SECONDS - clock())
            in_flight.put_nowait(None)

        async def deliver() -> None:
            with suppress(OSError):
                while item := await in_flight.get():
                    due, chunk = item
                    await asyncio.sleep(due - clock())
                    writer.write(chunk)
                    await writer.drain()

        try:
            await asyncio.gather(send(), deliver())
        finally:
            writer.close()


class Link:
    """A link with the same bandwidth in both directions.

    Args:
        mbit: The bandwidth in Mbit/s.
        round_trip_ms: The round trip in milliseconds.
    """

    def __init__(self, mbit: float, round_trip_ms: float) -> None:
        self.up = Direction(mbit, round_trip_ms / 2000)
        self.down = Direction(mbit, round_trip_ms / 2000)

    @asynccontextmanager
    async def to(self, port: int) -> AsyncIterator[int]:
        """Yield a port on loopback that leads to another one through this link."""

        async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            try:
                far_reader, far_writer = await asyncio.open_connection(LOOPBACK, port)
                await asyncio.gather(self.up.carry(reader, far_writer), self.down.carry(far_reader, writer))
            except (OSError, asyncio.CancelledError):  # asyncio would print a cancelled handler as an error
                writer.close()

        server = await asyncio.start_server(relay, LOOPBACK, 0)
        try:
            yield server.sockets[0].getsockname()[1]
        finally:
            server.close()

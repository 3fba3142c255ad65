"""The key-value store of the ranks. It is not torch's, which needs a port, ends with rank 0, and differs between releases.

A request is a line of JSON with an operation, a key and its arguments. Each but ``set`` has a line as its answer.
"""

from __future__ import annotations

import asyncio
import json
from contextlib import closing, suppress
from typing import Any

from lightning_dopt_command.relay.client import as_line

CAPACITY = 256 << 20
"""Bytes of all entries."""
_OVERHEAD = 128


class KeyValues:
    """Texts by their keys."""

    def __init__(self) -> None:
        self._values: dict[str, str] = {}
        self._bytes = 0
        self._waiting: dict[asyncio.Future[str], str] = {}

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer the requests of a connection. One that is malformed or does not fit ends it."""
        with closing(writer), suppress(OSError, ValueError, TypeError, RecursionError):
            while line := await reader.readline():
                operation, key, *arguments = map(str, json.loads(line))
                if operation == "wait":
                    writer.write(as_line(await self._wait(key, reader)))
                    return
                answer = self._apply(operation, key, *arguments)
                if operation != "set":
                    writer.write(as_line(answer))
                    await writer.drain()

    def _apply(self, operation: str, key: str, value: str = "", expected: str = "") -> Any:
        if operation == "delete":
            return self._delete(key)
        if operation == "check":
            return key in self._values
        if operation == "add":
            self._set(key, str(int(self._values.get(key, "0")) + int(value)))
        elif operation == "set" or (operation == "compare_set" and self._values.get(key, "") == expected):
            self._set(key, value)
        return self._values.get(key)

    def _set(self, key: str, value: str) -> None:
        size = len(key) + len(value) + _OVERHEAD
        if self._bytes + size > CAPACITY:
            raise ValueError("the store is full")
        self._delete(key)
        self._values[key] = value
        self._bytes += size
        for found, awaited in self._waiting.items():
            if awaited == key and not found.done():
                found.set_result(value)

    def _delete(self, key: str) -> bool:
        if key not in self._values:
            return False
        self._bytes -= len(key) + len(self._values.pop(key)) + _OVERHEAD
        return True

    async def _wait(self, key: str, reader: asyncio.StreamReader) -> str | None:
        """Return a value once it is there, or ``None`` when the client has stopped waiting."""
        if key in self._values:
            return self._values[key]
        found: asyncio.Future[str] = asyncio.Future()
        self._waiting[found] = key
        left = asyncio.ensure_future(_until_closed(reader))
        either: list[asyncio.Future[Any]] = [found, left]
        try:
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        finally:
            left.cancel()
            del self._waiting[found]
        return found.result() if found.done() else None


async def _until_closed(reader: asyncio.StreamReader) -> None:
    with suppress(OSError):
        await reader.read(1)

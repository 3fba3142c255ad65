"""The protocol on a virtual clock: an event loop that never waits, and a store in memory behind modelled links."""

from __future__ import annotations

import asyncio
import math
import selectors
from collections import Counter
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, TypeVar

from lightning_dopt_command.store.stores import Store

T = TypeVar("T")


class _Jumps(selectors.SelectSelector):
    """Moves the time on where a selector would wait."""

    now = 0.0

    def select(self, timeout: float | None = None) -> list[Any]:
        if timeout is None:
            raise RuntimeError("all tasks on the virtual clock wait for each other")
        self.now += timeout
        return []


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop in which sleeping takes no real time, and work for threads is done at once. Runs repeat exactly."""

    def __init__(self) -> None:
        self._jumps = _Jumps()
        super().__init__(self._jumps)
        self._clock_resolution = 1e-9  # on Windows, timers would fire 16 ms early, and this clock would not move

    def time(self) -> float:
        """Return the virtual time."""
        return self._jumps.now

    def run_in_executor(self, executor: Any, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override]
        """Call a function in this thread."""
        future: asyncio.Future[T] = self.create_future()
        try:
            future.set_result(func(*args))
        except Exception as error:
            future.set_exception(error)
        return future


def run_virtually(coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on a virtual clock, and cancel what it leaves behind."""
    loop = VirtualLoop()
    try:
        return loop.run_until_complete(coroutine)
    finally:
        while tasks := asyncio.all_tasks(loop):
            for task in tasks:
                task.cancel()
            loop.run_until_complete(asyncio.gather(*tasks, return_exceptions=True))
        loop.close()


class Bucket:
    """The objects of a store in memory."""

    def __init__(self) -> None:
        self.objects: dict[str, bytes] = {}
        self.creates: Counter[str] = Counter()
        """Attempts to create each key."""
        self._below: dict[str, dict[str, None]] = {}

    def write(self, key: str, data: bytes) -> None:
        """Write an object."""
        self.objects[key] = data
        for folder in _folders(key):
            self._below.setdefault(folder, {})[key] = None

    def keys(self, folder: str) -> list[str]:
        """List the keys below a folder."""
        return list(self._below.get(folder, ()))

    def delete(self, key: str) -> None:
        """Delete an object, if it exists."""
        if self.objects.pop(key, None) is not None:
            for folder in _folders(key):
                del self._below[folder][key]


def _folders(key: str) -> list[str]:
    words = key.split("/")
    return ["/".join(words[:count]) for count in range(1, len(words))]


class VirtualStore(Store):
    """One site's link to a :class:`Bucket`. Transfers in one direction share its bandwidth, in the order of their start.

    Args:
        bucket: The objects.
        up: Bytes per second to the store.
        down: Bytes per second from it.
        latency: Seconds for a request besides its transfer.
        size: Gives the bytes that an object stands for, by key and length; so a tiny model can stand for a large one.
    """

    url = "memory"

    def __init__(
        self,
        bucket: Bucket,
        up: float = math.inf,
        down: float = math.inf,
        latency: float = 0.05,
        size: Callable[[str, int], float] = lambda key, length: length,
    ) -> None:
        self.bucket, self.latency, self.size = bucket, latency, size
        self.rates = {"up": up, "down": down}
        self.moved = {"up": 0.0, "down": 0.0}
        """Bytes that the objects stood for."""
        self.requests = self.deletes = 0
        """All requests, and those that delete, which providers do not bill."""
        self._free = {"up": 0.0, "down": 0.0}

    async def _transfer(self, way: str, key: str, length: int) -> None:
        now, nbytes = asyncio.get_running_loop().time(), self.size(key, length) if length else 0.0
        self.requests += 1
        self.moved[way] += nbytes
        self._free[way] = max(self._free[way], now) + nbytes / self.rates[way]
        queued = self._free[way] - now if nbytes > 1e4 else 0.0  # small requests pass large ones on other connections
        await asyncio.sleep(queued + self.latency)

    async def put(self, key: str, data: bytes) -> None:
        """See :class:`Store`."""
        await self._transfer("up", key, len(data))
        self.bucket.write(key, data)

    async def create(self, key: str, data: bytes) -> bool:
        """See :class:`Store`."""
        await self._transfer("up", key, len(data))
        self.bucket.creates[key] += 1
        absent = key not in self.bucket.objects
        if absent:
            self.bucket.write(key, data)
        return absent

    async def get(self, key: str) -> bytes | None:
        """See :class:`Store`."""
        data = self.bucket.objects.get(key)
        await self._transfer("down", key, len(data or b""))
        return data

    async def keys(self, folder: str) -> list[str]:
        """See :class:`Store`."""
        keys = self.bucket.keys(folder)
        await self._transfer("down", folder, 0)
        return keys

    async def lengths(self, folder: str) -> dict[str, int]:
        """See :class:`Store`."""
        keys = await self.keys(folder)
        return {key: len(self.bucket.objects[key]) for key in keys if key in self.bucket.objects}

    async def delete(self, keys: Sequence[str]) -> None:
        """See :class:`Store`."""
        self.deletes += 1
        await self._transfer("up", "", 0)
        for key in keys:
            self.bucket.delete(key)

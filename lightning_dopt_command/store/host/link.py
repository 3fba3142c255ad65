"""A client's link to its host: keeps the feed open, tells whether the host is there, and ends requests that stall."""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
import secrets
import time
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from itertools import count
from typing import Any, TypeVar

from aiohttp import ClientResponse, ClientWebSocketResponse, WSMsgType
from yarl import URL

from lightning_dopt_command.store.host import wire
from lightning_dopt_command.store.host.dialer import FAILURES, Dialer
from lightning_dopt_command.store.host.frames import FrameDecoder
from lightning_dopt_command.store.host.invitation import Invitation
from lightning_dopt_command.store.host.mirror import Mirror
from lightning_dopt_command.store.host.resolver import Resolver
from lightning_dopt_command.store.stores import RewoundError

T = TypeVar("T")

SILENCE = 3.0
"""Seconds without a sign from the host after which it counts as away."""
REDIAL = 1.0
"""Seconds between two tries to open the feed. They overlap, since TCP waits ever longer to repeat a lost first packet."""
CONNECT = 10.0
"""Seconds for one such try."""
STALL = 15.0
"""Seconds for which a request may make no progress, while the host is there."""
CATCH_UP = 1.0
"""Seconds for which a read waits until the mirror has the client's own writes. Then it asks the host."""
GOODBYES = 4
"""Tries to say goodbye. A host that has heard none waits for this machine at the end of the run."""
TICK = 0.1


class ClientLink:
    """The feed and the requests of one client, on the running event loop.

    Args:
        invitation: Names the host.
        proxy: The proxy to use.
        name: The name of this machine; empty if it only looks.
    """

    def __init__(self, invitation: Invitation, proxy: URL | None, name: str) -> None:
        self.loop = asyncio.get_running_loop()
        self.mirror = Mirror()
        self.congestion = self.host_congestion = ""
        """The congestion controls with which this machine and the host send."""
        self.is_relayed = proxy is not None
        """Whether a proxy sends on a part of the way, with a congestion control of its own."""
        self.served: int | None = None
        """On the hosting machine, the bytes that the host has sent to the others since this link began."""
        self._served_before: int | None = None
        self.is_full = False
        """Whether the host's last answer has said that its disk is full."""
        self.keeps_history = False
        """Whether this client has built on the run, and so must end when that is taken back."""
        self._history: str | None = None
        self._is_rewound = False
        self._name = name
        self._owes_goodbye = bool(name)
        self._dial = partial(Dialer, invitation, proxy, secrets.token_hex(8), Resolver())
        self.dialer = self._dial()
        self._ticked = time.monotonic()
        self._awake = 0.0
        self._heard = 0.0
        """When the host gave its last sign, by :meth:`_clock`."""
        self._fed = -math.inf
        """When the feed last completed a batch, by the real clock."""
        self._feed_heard = -math.inf
        self._known = False
        """Whether the host has ever answered."""
        self._failure: OSError | None = None
        """Why the last try to open the feed has failed."""
        self._needed = "", 0
        """The epoch and sequence number of the host's last answer."""
        self._socket: ClientWebSocketResponse[bool] | None = None
        self._feeds: set[asyncio.Task[None]] = set()
        self._dialed = -math.inf
        self._numbers = count()
        self._requests: dict[str, asyncio.Task[Any]] = {}
        self._moved: dict[str, float] = {}
        """When each request last made progress, by its number."""
        self._feed_changed = asyncio.Event()
        self._keeper = asyncio.create_task(self._keep())

    @property
    def is_closed(self) -> bool:
        """Whether the link has ended, by :meth:`close` or with the tasks of its event loop."""
        return self._keeper.done()

    def silence(self) -> float:
        """Return the seconds since the last sign from the host."""
        return self._clock() - self._heard

    async def reach(self) -> None:
        """Wait for the first contact.

        Raises:
            OSError: the host is away.
            RefusedError: the certificate or the invitation is wrong.
        """
        await self.until(lambda: self._known or self._failure is not None, 2 * CONNECT)
        if self._is_rewound:
            raise RewoundError
        if self._known and self.silence() <= SILENCE:
            return
        if self._failure is None:
            raise self.dialer.unreachable("no answer")
        # Each caller gets a copy, since an error collects the traceback of every raise.
        raise type(self._failure)(*self._failure.args)

    async def is_current(self) -> bool:
        """Return whether the mirror is fresh, and has all that the host's answers have shown to this client."""
        await self.reach()
        epoch, sequence = self._needed

        def has_caught_up() -> bool:
            return self.mirror.epoch == epoch and self.mirror.sequence >= sequence

        await self.until(lambda: has_caught_up() or self._socket is None, CATCH_UP)
        return not self._is_rewound and has_caught_up() and time.monotonic() - self._fed < SILENCE

    async def until(self, condition: Callable[[], bool], seconds: float) -> None:
        """Wait until a change of the feed makes a condition true, but at most ``seconds``."""
        deadline = self.loop.time() + seconds
        while not condition():
            left = deadline - self.loop.time()
            if left <= 0:
                return
            # Unlike wait_for, this never swallows a cancellation.
            timer = self.loop.call_later(min(left, 3600.0), self._wake_waiters)
            try:
                await self._feed_changed.wait()
            finally:
                timer.cancel()

    async def request(
        self,
        method: str,
        path: str,
        query: Mapping[str, str | int],
        read: Callable[[ClientResponse, Callable[[], None]], Awaitable[T]],
        **options: Any,
    ) -> T:
        """Send a request, and return what ``read`` makes of the answer. It calls its second argument when bytes arrive.

        Raises:
            OSError: the host is away or reports an error, or the request has stalled.
        """
        await self.reach()
        number = str(next(self._numbers))
        headers = {wire.REQUEST: number, **options.pop("headers", {})}
        if self.keeps_history and self._history is not None:
            headers[wire.HISTORY] = self._history

        def moved() -> None:
            self._heard = self._clock()
            if number in self._moved:
                self._moved[number] = self._heard

        async def exchange() -> T | OSError:
            try:
                async with self.dialer.request(method, path, params=query, headers=headers, **options) as response:
                    moved()
                    if response.status not in (200, 404):
                        return self.dialer.refusal(response.status, await response.text())
                    self._note(response.headers)
                    return await read(response, moved)
            except FAILURES as error:
                return self.dialer.explain(error)

        # The request has a task of its own, so that it can be cancelled when it stalls without cancelling the caller.
        task = asyncio.create_task(exchange())
        self._requests[number] = task
        self._moved[number] = self._clock()
        try:
            await asyncio.wait([task])
        finally:
            task.cancel()
            del self._requests[number], self._moved[number]
        if task.cancelled():
            raise self.dialer.unreachable("no answer")
        result = task.result()
        if isinstance(result, OSError):
            raise result
        return result

    async def ask(self, method: str, path: str, query: Mapping[str, str | int], **options: Any) -> Any:
        """:meth:`request` for an answer in JSON."""

        async def read(response: ClientResponse, moved: Callable[[], None]) -> Any:
            body = bytearray()
            async for block in response.content.iter_any():
                moved()
                body += block
            return json.loads(body)

        return await self.request(method, path, query, read, **options)

    async def close(self) -> None:
        """Tell the host that this machine has finished, and end all connections."""
        for _ in range(GOODBYES):
            if self._owes_goodbye and self.silence() < SILENCE:
                await self._say_goodbye()
        self._keeper.cancel()
        await asyncio.wait([self._keeper])
        await self.dialer.close()

    async def _say_goodbye(self) -> None:
        """Try once, on a new feed if the last one was reset."""
        if self._socket is None:
            self._dialed = -math.inf
            self._failure = None
            await self.until(lambda: self._socket is not None or self._failure is not None, SILENCE - self.silence())
        socket = self._socket
        if socket is None:
            return
        with contextlib.suppress(*FAILURES):
            await socket.send_str(wire.GOODBYE)
        await self.until(lambda: not self._owes_goodbye or self._socket is not socket, CATCH_UP)

    def _clock(self) -> float:
        """Return the seconds for which this event loop has been awake. A pause of this process is not the host's silence."""
        return self._awake + min(time.monotonic() - self._ticked, 5 * TICK)

    def _wake_waiters(self) -> None:
        self._feed_changed.set()
        self._feed_changed = asyncio.Event()

    def _note(self, headers: Mapping[str, str]) -> None:
        """Take over what the headers of an answer say about the host."""
        epoch = headers[wire.EPOCH]
        sequence = int(headers[wire.SEQUENCE])
        needed_epoch, needed_sequence = self._needed
        if epoch != needed_epoch or sequence > needed_sequence:
            self._needed = epoch, sequence
        self.host_congestion = headers[wire.CONGESTION]
        self.is_full = wire.FULL in headers
        if self._history is None or not self.keeps_history:
            self._history = headers.get(wire.HISTORY)
        self._is_rewound = self._history != headers.get(wire.HISTORY, self._history)
        if wire.SERVED in headers:
            served = int(headers[wire.SERVED])
            if self._served_before is None:
                self._served_before = served
            self.served = max(self.served or 0, served - self._served_before)  # answers may overtake each other

    async def _keep(self) -> None:
        """Open a new feed while there is no living one, and end the requests that stall. Runs until the link is closed."""
        try:
            while True:
                self._awake = self._clock()
                self._ticked = time.monotonic()
                now = self._clock()
                if now - self._feed_heard > SILENCE and now - self._dialed >= REDIAL:
                    self._dialed = now
                    task = asyncio.create_task(self._feed())
                    self._feeds.add(task)
                    task.add_done_callback(self._feeds.discard)
                if self.silence() > SILENCE:
                    self._drop_requests()
                for number, moved in self._moved.items():
                    if now - moved > STALL:
                        self._requests[number].cancel()
                await asyncio.sleep(TICK)
        finally:
            self._drop_requests()
            for task in self._feeds:
                task.cancel()
            await asyncio.gather(*self._feeds, self.dialer.close(), return_exceptions=True)

    def _drop_requests(self) -> None:
        """End all requests and their connections. After an outage these are dead, or wait long before they send again."""
        for task in self._requests.values():
            task.cancel()
        self.dialer.abort()

    async def _feed(self) -> None:
        """Try once to open a feed, on a connection of its own, and follow it until it ends."""
        dialer = self._dial()
        socket = None
        query = {"epoch": self.mirror.epoch, "after": str(self.mirror.sequence)}
        this = asyncio.current_task()
        assert this is not None

        def give_up() -> None:
            self._fail(dialer.unreachable("no answer"))
            this.cancel()

        timer = self.loop.call_later(CONNECT, give_up)
        try:
            socket = await dialer.websocket("/feed", params=query, headers={wire.SITE: self._name})
            greeting = await socket.receive()
            if greeting.type is not WSMsgType.TEXT:
                raise ConnectionResetError
            timer.cancel()
            self.congestion = dialer.connector.congestion
            await self._follow(socket, json.loads(greeting.data))
        except FAILURES as error:
            self._fail(dialer.explain(error))
        finally:
            timer.cancel()
            if socket is not None and self._socket is socket:
                self._socket = None
                self._fed = self._feed_heard = -math.inf
                self._drop_requests()
                self._wake_waiters()
            try:
                await dialer.close()
            finally:  # the end of an event loop cancels this task twice
                if socket is not None:
                    await socket.close()  # returns at once, without its connection

    def _fail(self, failure: OSError) -> None:
        self._failure = failure
        self._wake_waiters()

    async def _follow(self, socket: ClientWebSocketResponse[bool], headers: Mapping[str, str]) -> None:
        """Make this feed the link's only one, and read it until it ends."""
        if self._socket is not None:  # it went silent, as all connections do when this machine gets a new address
            self._drop_requests()
        self._socket = socket
        self._known = True
        self._note(headers)
        self.mirror.begin()
        decoder = FrameDecoder()
        answered = time.monotonic()
        self._hear_feed()
        while True:
            message = await socket.receive()
            if message.type is WSMsgType.BINARY:
                if self.mirror.apply(headers[wire.EPOCH], decoder.decode(message.data)):
                    self._fed = time.monotonic()
            elif message.data == wire.GOODBYE_HEARD:
                self._owes_goodbye = False
            elif message.type is WSMsgType.TEXT:
                for number in self._moved.keys() & set(json.loads(message.data)):
                    self._moved[number] = self._clock()
            else:
                return
            self._hear_feed()
            if time.monotonic() - answered > 0.9 * wire.KEEPALIVE:
                answered = time.monotonic()
                await socket.send_str("")

    def _hear_feed(self) -> None:
        """Note a sign of life on the calling task's feed, and end all other tries to open one."""
        self._heard = self._feed_heard = self._clock()
        self._failure = None
        for task in self._feeds - {asyncio.current_task()}:
            self._feeds.discard(task)
            task.cancel()
        self._wake_waiters()

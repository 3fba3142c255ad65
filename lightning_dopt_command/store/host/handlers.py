"""The answers of a host to the requests that :mod:`.wire` lists."""

from __future__ import annotations

import asyncio
import errno
import hmac
import json
import math
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping

from aiohttp import web
from aiohttp.http import HttpProcessingError

from lightning_dopt_command.store.host import wire
from lightning_dopt_command.store.host.feeds import Feeds
from lightning_dopt_command.store.host.gate import REFUSAL
from lightning_dopt_command.store.host.listener import Connection, Listener
from lightning_dopt_command.store.host.objects import Objects
from lightning_dopt_command.store.host.uploads import Upload, Uploads

_NUMBER = re.compile(r"[0-9]{1,18}")
_CONFLICTS = (errno.EEXIST, errno.EISDIR, errno.ENOTDIR, errno.ENOTEMPTY)
_FULL_SECONDS = 5.0
"""Time after a refused write for which the disk counts as full. Machines repeat theirs every second."""

Routes = Mapping[tuple[str, str], Callable[[web.BaseRequest, Connection], Awaitable[web.StreamResponse]]]
"""The answer to each method and path."""


class RequestError(Exception):
    """A request that the host answers with an error status and a line."""

    def __init__(self, status: int, line: str) -> None:
        super().__init__(line)
        self.status = status


class Handlers:
    """Checks the credential of each request, and then answers it. ``name`` is that of the hosting machine."""

    def __init__(self, listener: Listener, objects: Objects, name: str = "", routes: Routes | None = None) -> None:
        self._name = name
        self._own_client: str | None = None
        self._served = 0
        """Bytes of objects that have been sent to other machines."""
        self._full_at = -math.inf
        self._listener = listener
        self._objects = objects
        self.uploads = Uploads(objects)
        self.feeds = Feeds(objects.journal)
        self._running: dict[Connection, tuple[str, str]] = {}
        """The client and the number of each request that is being answered."""
        self._routes: Routes = {
            **(routes or {}),
            ("GET", "/feed"): self._feed,
            ("GET", "/object"): self._object,
            ("GET", "/upload"): self._upload,
            ("GET", "/list"): self._list,
            ("GET", "/clock"): self._clock,
            ("POST", "/put"): self._write,
            ("POST", "/create"): self._write,
            ("POST", "/delete"): self._delete,
        }

    async def answer(self, request: web.BaseRequest) -> web.StreamResponse:
        """Answer any request."""
        shown = request.headers.get("Authorization", "").encode(errors="replace")
        if not hmac.compare_digest(shown, self._listener.credential):  # the gate has seen only the first request
            return _refusal(401, REFUSAL)
        connection = self._listener.connections.get(request.protocol)
        if connection is None or not self._listener.admit(connection):
            return _refusal(503, "the host has too many connections; raise its `ulimit -n`, or use a bucket")
        route = self._routes.get((request.method, request.path))
        if route is None:
            return _refusal(400, "the host does not know this request; use the same release on all machines")
        if request.headers.get(wire.HISTORY, self._objects.history) != self._objects.history:
            return _refusal(410, "the run was taken back to an earlier step")
        if self._name and request.headers.get(wire.SITE) == self._name:
            self._own_client = request.headers.get(wire.CLIENT)
        connection.is_own = request.headers.get(wire.CLIENT, "") == self._own_client
        connection.waiting_since = None
        self._running[connection] = request.headers.get(wire.CLIENT, ""), request.headers.get(wire.REQUEST, "")[:20]
        try:
            return await route(request, connection)
        except RequestError as error:
            return _refusal(error.status, str(error))
        except (ConnectionError, HttpProcessingError, web.RequestPayloadError, web.HTTPBadRequest):
            return _refusal(400, "the request is cut short or malformed")
        except OSError as error:
            if error.errno in _CONFLICTS:
                return _refusal(409, "a key cannot be both an object and a folder")
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                self._full_at = time.monotonic()
            return _refusal(507, f"the host cannot use its folder: {error.strerror}")
        finally:
            del self._running[connection]
            connection.waiting_since = time.monotonic()

    def _headers(self, connection: Connection) -> dict[str, str]:
        journal = self._objects.journal
        headers = {
            wire.EPOCH: journal.epoch,
            wire.SEQUENCE: str(journal.sequence),
            wire.CONGESTION: connection.congestion,
            wire.HISTORY: self._objects.history,
        }
        if time.monotonic() - self._full_at < _FULL_SECONDS:
            headers[wire.FULL] = "1"
        if connection.is_own:
            headers[wire.SERVED] = str(self._served + self.feeds.served)
        return headers

    def _json(self, connection: Connection, value: object) -> web.Response:
        return web.Response(body=json.dumps(value, separators=(",", ":")).encode(), headers=self._headers(connection))

    async def _feed(self, request: web.BaseRequest, connection: Connection) -> web.StreamResponse:
        client = _word(request.headers.get(wire.CLIENT, ""))
        name = request.headers.get(wire.SITE, "")
        if name:
            _word(name)
        after = None
        if request.query.get("epoch") == self._objects.journal.epoch:
            after = _number(request, "after")

        def moving() -> list[str]:
            """Return the numbers of this client's requests that make progress."""
            requests = [found for other, found in self._running.items() if other.quiet < 2 * wire.KEEPALIVE]
            return [number for owner, number in requests if owner == client and number]

        socket = web.WebSocketResponse(compress=False, max_msg_size=64, timeout=1.0)
        if not socket.can_prepare(request):
            raise RequestError(400, "the feed is a WebSocket")
        await socket.prepare(request)
        await socket.send_str(json.dumps(self._headers(connection)))
        await self.feeds.serve(socket, connection, client, name, after, moving)
        return socket

    async def _object(self, request: web.BaseRequest, connection: Connection) -> web.StreamResponse:
        key = _key(request.query.get("key"))
        start = _number(request, "start")
        end = _number(request, "end")
        opened = await self._objects.open(key)
        if opened is None:
            return web.Response(status=404, headers=self._headers(connection))
        with opened.file as file:
            headers = {wire.LENGTH: str(opened.length), wire.TAG: opened.tag, wire.VERSION: str(opened.version)}
            response = web.StreamResponse(headers=headers | self._headers(connection))
            response.content_length = left = max(min(end, opened.length) - start, 0)
            file.seek(min(start, opened.length))
            await response.prepare(request)
            try:
                while left:
                    block = await asyncio.to_thread(file.read, min(left, wire.BLOCK))
                    if not block:
                        break
                    await connection.wait(response.write(block))
                    left -= len(block)
                    if not connection.is_own:
                        self._served += len(block)
            except OSError:
                pass  # it is too late for an error status
            if left:
                connection.cut()
        return response

    async def _write(self, request: web.BaseRequest, connection: Connection) -> web.StreamResponse:
        key = _key(request.query.get("key"))
        replace = request.path == "/put"
        if "upload" not in request.query:
            content = b"".join([block async for block in _body(request, connection, wire.WHOLE)])
            return self._json(connection, {"written": await self._objects.write(key, content, replace)})
        name = _word(request.query["upload"])
        length = _number(request, "length")
        start = _number(request, "start")
        if length > wire.LARGEST:
            raise RequestError(413, f"an object may have at most {wire.LARGEST} bytes")
        if start >= length:
            raise RequestError(400, "the range lies outside the object")
        blocks = _body(request, connection, length - start)
        try:
            upload = self.uploads.find(name) or self.uploads.begin(name, key, length, replace)
            if upload.target != (key, length, replace):
                raise RequestError(400, "the upload is that of another object")
            await upload.receive(start, blocks)
        except OSError:
            async for _ in blocks:  # a client that is still sending would see a reset instead of the reason
                pass
            raise
        return await self._state(connection, upload)

    async def _upload(self, request: web.BaseRequest, connection: Connection) -> web.StreamResponse:
        return await self._state(connection, self.uploads.find(_word(request.query.get("upload", ""))))

    async def _state(self, connection: Connection, upload: Upload | None) -> web.StreamResponse:
        if upload is None:
            return self._json(connection, {"written": None, "arrived": []})
        async with upload.lock:  # another request may be writing the object
            return self._json(connection, {"written": upload.written, "arrived": upload.arrived.ranges})

    async def _list(self, request: web.BaseRequest, connection: Connection) -> web.StreamResponse:
        folder = request.query.get("key", "")
        if folder:
            _key(folder)
        return self._json(connection, await self._objects.lengths(folder))

    async def _clock(self, request: web.BaseRequest, connection: Connection) -> web.StreamResponse:
        return self._json(connection, time.time())

    async def _delete(self, request: web.BaseRequest, connection: Connection) -> web.StreamResponse:
        blocks = _body(request, connection, wire.DELETIONS * (wire.KEY_LENGTH + 1))
        keys = b"".join([block async for block in blocks]).decode(errors="replace").split("\n")
        if len(keys) > wire.DELETIONS:
            raise RequestError(413, f"a request may delete at most {wire.DELETIONS} objects")
        await self._objects.delete([_key(key) for key in keys])
        return self._json(connection, {})


def _refusal(status: int, line: str) -> web.Response:
    """Return an error that ends the connection, so that the body of the request is never read."""
    response = web.Response(status=status, text=line)
    response.force_close()
    return response


def _body(request: web.BaseRequest, connection: Connection, most: int) -> AsyncIterator[bytes]:
    """Check the length of a body now, and return its blocks."""
    if request.content_length is None:
        raise RequestError(411, "the request needs a Content-Length")
    if request.content_length > most:
        raise RequestError(413, f"the request may have at most {most} bytes")

    async def blocks() -> AsyncIterator[bytes]:
        while block := await connection.wait(request.content.read(wire.BLOCK)):
            yield block

    return blocks()


def _key(text: str | None) -> str:
    if text is None or not wire.is_key(text):
        raise RequestError(400, "a key must be a relative path of letters, digits, '.', '_' and '-'")
    return text


def _word(text: str) -> str:
    if not wire.NAME.fullmatch(text):
        raise RequestError(400, "a name must have 1 to 80 letters, digits, '.', '_' and '-'")
    return text


def _number(request: web.BaseRequest, name: str) -> int:
    text = request.query.get(name, "")
    if not _NUMBER.fullmatch(text):
        raise RequestError(400, f"{name} must be a number")
    return int(text)

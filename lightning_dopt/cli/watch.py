"""``dopt watch``: serve the page of a run on localhost, and keep it current."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import secrets
import socket
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from lightning_dopt.cli.parsers import OneLine
from lightning_dopt.cli.report_page import LoggedRun, machines, page, runs
from lightning_dopt.errors import RefusalError
from lightning_dopt_command import atomic, overview
from lightning_dopt_command.errors import BadInputError
from lightning_dopt_command.store import places, series
from lightning_dopt_command.store.credentials import OPTIONS_HELP, parse_options

if TYPE_CHECKING:
    from aiohttp import web

PORT = 29680
FRESH_SECONDS = 1.0
"""Time for which an overview serves all requests."""
BUCKET_SECONDS = 10.0
"""The same where requests are billed."""
PATIENCE = 3.0
"""Seconds for which a request waits for the store. Then it gets the last overview, with a notice."""
_HEADERS = {
    "Cache-Control": "no-store",
    "X-Content-Type-Options": "nosniff",
    "Content-Security-Policy": "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; "
    "img-src data:; connect-src 'self'; frame-ancestors 'none'",
}


class Watcher:
    """Answers the requests of the page. It reads the run only while a page is open.

    Args:
        address: The run, as the user has typed it.
        options: Options of a bucket.

    Raises:
        ValueError: the address is not valid.
    """

    def __init__(self, address: str, options: dict[str, Any] | None = None) -> None:
        self.source = overview.sources.source_of(address, options)
        url = places.locate(address).url
        self._fresh = BUCKET_SECONDS if url.startswith(("s3:", "gs:", "az:")) else FRESH_SECONDS
        self.run = overview.Overview(url)
        self._reading: asyncio.Future[None] | None = None
        self._read_at = time.monotonic()
        self._problem = ""
        self.token = secrets.token_hex(16)
        """Begins the path of each request. Other users of this machine reach the port too, and so do sites in a browser."""

    async def read(self) -> None:
        """Read the run. A host may not have one yet.

        Raises:
            ValueError: there is no such run.
            OSError: its store cannot be reached.
        """
        self.run = await self.source.read()

    async def answer(self, request: web.BaseRequest) -> web.Response:
        """Answer with the page, or with what changes on it."""
        from aiohttp import web

        token, slash, name = request.path[1:].partition("/")
        if not secrets.compare_digest(token.encode(errors="replace"), self.token.encode()):
            return web.Response(status=403, text="open the whole address that `dopt watch` has printed")
        if request.method != "GET" or slash + name not in ("/", "/state"):
            return web.Response(status=404, text="no such page")
        problem = await self._refresh()
        if not name:
            return web.Response(text=self.page(), content_type="text/html", headers=_HEADERS)
        run = self.run
        state = {"parts": machines.parts(run), "columns": machines.columns(run), "ended": run.has_ended}
        return web.json_response({**state, "problem": problem}, headers=_HEADERS)

    def page(self) -> str:
        """Return the page, which is the whole report once the run has ended."""
        run = self.run
        compared: list[LoggedRun] = []
        try:
            if run.has_ended and isinstance(self.source, overview.sources.Logs):
                compared = runs(self.source.versions)
            elif run.has_ended:
                compared = [machines.as_run(run)]
        except (ValueError, OSError, ImportError) as error:
            run = replace(run, notes=[*run.notes, f"The report has no further charts: {error}"])
        return page(compared, glance=run, live=True)

    async def _refresh(self) -> str:
        """Read the run again if that is due, and return why the overview is out of date."""
        is_due = time.monotonic() - self._read_at >= self._fresh
        if self._reading is None or (self._reading.done() and is_due):
            self._reading = asyncio.ensure_future(self._try_to_read())
        await asyncio.wait([self._reading], timeout=PATIENCE)
        if self._reading.done():
            self._reading.result()
            return self._problem
        return self._problem or "The run is unreachable. This is its last known state."

    async def _try_to_read(self) -> None:
        try:
            await self.read()
            self._problem = ""
        except (ValueError, OSError) as error:
            self._problem = f"This is the last known state. {places.without_invitation(str(error))}"
        self._read_at = time.monotonic()


def watch(arguments: Sequence[str]) -> str:
    """``dopt watch``; it serves until Ctrl-C."""
    parser = OneLine(prog="dopt watch", description="Show all machines of a run on a page that updates by itself.")
    parser.add_argument("address", metavar="RUN", help=overview.sources.RUN_HELP)
    parser.add_argument("--port", type=int, help=f"the port on localhost; by default {PORT}, or else a free one")
    parser.add_argument("--run", type=int, metavar="N", help=series.HELP)
    parser.add_argument("--store_options", help=OPTIONS_HELP)
    try:
        given = parser.parse_args(list(arguments))
        watcher = Watcher(series.address_of(given.address, given.run), parse_options(given.store_options))
        with _listen(given.port) as port, contextlib.suppress(KeyboardInterrupt):
            asyncio.run(_serve(watcher, port))
    except (ValueError, OSError, BadInputError) as error:
        # Not only refusals lose their traceback here: it could show the invitation, which is a secret.
        raise BadInputError(places.without_invitation(str(error))) from None
    return ""


def _listen(port: int | None) -> socket.socket:
    if port is not None and not 0 <= port < 2**16:
        raise RefusalError(f"--port={port}: must be between 0 and 65535")
    try:
        return socket.create_server(("127.0.0.1", PORT if port is None else port))
    except OSError as error:
        if port is None and error.errno == errno.EADDRINUSE:
            return _listen(0)
        raise OSError(f"--port={port}: {error.strerror}; use a different port") from error


@contextlib.contextmanager
def _shown(address: str) -> Iterator[str]:
    """Yield the address for a terminal. Other output may end in a log, so it gets the name of a private file."""
    if sys.stdout.isatty():
        yield address
        return
    with tempfile.TemporaryDirectory(prefix="dopt-watch-") as folder:
        file = Path(folder, "address")
        atomic.write(file, f"{address}\n".encode(), private=True)
        yield f"the address in {file}"


async def _serve(watcher: Watcher, port: socket.socket) -> None:
    from aiohttp import web  # other commands should not wait for its import

    runner = web.ServerRunner(web.Server(watcher.answer, access_log=None), shutdown_timeout=1.0)
    await runner.setup()
    try:
        await watcher.read()
        watcher.page()  # a missing package is reported in the terminal
        await web.SockSite(runner, port).start()
        number = port.getsockname()[1]
        with _shown(f"http://localhost:{number}/{watcher.token}/") as address:
            print(f"Open {address} in a browser. Ctrl-C ends the page, not the run.")
            print(f"From another machine, first run: ssh -L {number}:localhost:{number} THIS_MACHINE", flush=True)
            await asyncio.Event().wait()
    finally:
        await runner.cleanup()
        await watcher.source.close()

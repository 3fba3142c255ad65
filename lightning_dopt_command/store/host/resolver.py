"""Look up the name of a host without holding up anything else. A link that is down takes its name servers with it."""

from __future__ import annotations

import asyncio
import socket
import threading
from concurrent.futures import Future

from aiohttp.abc import AbstractResolver, ResolveResult
from typing_extensions import override

_Query = tuple[str, int, int]


class Resolver(AbstractResolver):
    """Answers with the last known addresses, and refreshes them for the next connection.

    A look-up cannot be cancelled. So there is one at a time, and not in the event loop's pool of threads, which training needs.
    """

    def __init__(self) -> None:
        self._known: dict[_Query, list[ResolveResult]] = {}
        self._last: dict[_Query, Future[OSError | None]] = {}

    @override
    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        query = host, port, family
        look_up = self._last.get(query)
        if look_up is None or look_up.done():
            look_up = self._last[query] = Future()
            look_up.set_running_or_notify_cancel()  # a caller that gives up cannot cancel it now
            threading.Thread(target=self._look_up, args=(query, look_up), name="dopt resolver", daemon=True).start()
        if query not in self._known:
            failure = await asyncio.wrap_future(look_up)
            if failure is not None:
                raise failure
        return list(self._known[query])

    @override
    async def close(self) -> None:
        """Do nothing, since the thread ends by itself."""

    def _look_up(self, query: _Query, done: Future[OSError | None]) -> None:
        try:
            self._known[query] = _addresses(*query)
        except (OSError, UnicodeError) as error:
            done.set_result(socket.gaierror(*error.args))
        else:
            done.set_result(None)


def _addresses(name: str, port: int, family: int) -> list[ResolveResult]:
    flags = socket.AI_NUMERICHOST | socket.AI_NUMERICSERV
    found = []
    for kind, _, protocol, _, address in socket.getaddrinfo(name, port, family, socket.SOCK_STREAM):
        host = str(address[0])
        if len(address) == 4 and address[3]:  # a link-local address of IPv6 needs its interface
            host += f"%{address[3]}"
        found.append(ResolveResult(hostname=name, host=host, port=port, family=kind, proto=protocol, flags=flags))
    return found

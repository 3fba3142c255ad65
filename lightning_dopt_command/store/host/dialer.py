"""The connections of a client to its host: through a proxy if one is set, and only to the certificate of the invitation."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import ipaddress
import socket
import ssl
import urllib.request
from collections.abc import Mapping
from typing import Any

import aiohttp
from typing_extensions import override
from yarl import URL

from lightning_dopt_command.errors import RefusalError, as_refusal
from lightning_dopt_command.store.host import wire
from lightning_dopt_command.store.host.invitation import Invitation
from lightning_dopt_command.store.host.resolver import Resolver
from lightning_dopt_command.store.stores import Closing, RefusedError, RewoundError
from lightning_dopt_command.system import terminal

POOL_SECONDS = 30.0
"""Time for which an unused connection is kept. Routers forget quiet connections, some after a minute."""


class _WrongCertificateError(Exception):
    """The certificate is not that of the invitation. This is no ``OSError``, since aiohttp would wrap that."""


FAILURES = (aiohttp.ClientError, OSError, asyncio.TimeoutError, _WrongCertificateError)
"""The errors that :meth:`Dialer.explain` takes."""


def proxy_for(invitation: Invitation) -> URL | None:
    """Return the proxy that ``HTTPS_PROXY``, ``ALL_PROXY`` and ``NO_PROXY`` give for a host, as for curl.

    This machine itself needs none.

    Raises:
        ValueError: the proxy is no HTTP proxy. The message does not repeat it, since it may hold a password.
    """
    proxies = urllib.request.getproxies()
    text = proxies.get("https") or _for_all(proxies)
    if not text or _is_loopback(invitation.host) or _is_excepted(invitation):
        return None
    if "://" not in text:
        text = f"http://{text}"
    try:
        proxy = URL(text)
    except ValueError:
        proxy = URL()
    if proxy.scheme != "http" or not proxy.host:
        raise RefusalError(f"HTTPS_PROXY must be http://HOST:PORT; change it, or add {invitation.host} to NO_PROXY")
    return proxy


def _for_all(proxies: Mapping[str, str]) -> str:
    """Return ``ALL_PROXY`` if it names an HTTP proxy. One for SOCKS is usually meant for other programs."""
    text = proxies.get("all", "")
    return "" if text.startswith("socks") else text


def _is_excepted(invitation: Invitation) -> bool:
    """Return whether ``NO_PROXY`` names the host, its domain, or a range with its address."""
    if urllib.request.proxy_bypass(invitation.address):
        return True
    for entry in urllib.request.getproxies().get("no", "").replace(",", " ").split():
        if urllib.request.proxy_bypass_environment(invitation.address, {"no": entry}):  # type: ignore[attr-defined]
            return True
        with contextlib.suppress(ValueError):
            if ipaddress.ip_address(invitation.host) in ipaddress.ip_network(entry.strip("[]"), strict=False):
                return True
    return False


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


class _Connector(aiohttp.TCPConnector):
    """Checks the certificate before a request is sent. Older releases of aiohttp skip their own check behind a proxy."""

    def __init__(self, fingerprint: bytes, resolver: Resolver) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE  # the hash takes the place of an authority
        super().__init__(ssl=context, limit=0, keepalive_timeout=POOL_SECONDS, use_dns_cache=False, resolver=resolver)
        self._expected = fingerprint
        self.congestion = ""
        """The congestion control with which this machine sends."""
        self.checked: dict[asyncio.Transport, socket.socket] = {}

    @override
    async def connect(self, *args: Any, **kwargs: Any) -> aiohttp.connector.Connection:
        connection = await super().connect(*args, **kwargs)
        transport = connection.transport
        if transport is None or transport.is_closing():
            connection.close()
            raise aiohttp.ServerDisconnectedError()
        if transport not in self.checked:
            certificate = transport.get_extra_info("ssl_object").getpeercert(binary_form=True)
            if hashlib.sha256(certificate or b"").digest() != self._expected:
                transport.abort()
                connection.close()
                raise _WrongCertificateError
            self.checked = {other: raw for other, raw in self.checked.items() if raw.fileno() >= 0}
            self.checked[transport] = transport.get_extra_info("socket")
            self.congestion = wire.set_congestion(self.checked[transport])
        return connection


class Dialer(Closing):
    """A pool of connections to a host.

    Args:
        invitation: Names the host.
        proxy: See :func:`proxy_for`.
        client: The client's random word.
        resolver: Looks up the name of the host or the proxy.
    """

    def __init__(self, invitation: Invitation, proxy: URL | None, client: str, resolver: Resolver) -> None:
        self._invitation = invitation
        self._proxy = proxy
        self._base = f"https://{invitation.address}"
        self.connector = _Connector(invitation.fingerprint, resolver)
        self._session = aiohttp.ClientSession(
            connector=self.connector,
            headers={"Authorization": wire.authorization(invitation.secret), wire.CLIENT: client},
            skip_auto_headers=("Accept", "Accept-Encoding", "Content-Type", "User-Agent"),
            timeout=aiohttp.ClientTimeout(),  # none: the link watches the progress
            cookie_jar=aiohttp.DummyCookieJar(),
            auto_decompress=False,
        )

    def request(self, method: str, path: str, **options: Any) -> Any:
        """Return the context of a request; the options are those of aiohttp."""
        return self._session.request(method, self._base + path, proxy=self._proxy, allow_redirects=False, **options)

    async def websocket(self, path: str, **options: Any) -> aiohttp.ClientWebSocketResponse[bool]:
        """Open a WebSocket, with the options of ``aiohttp``."""
        return await self._session.ws_connect(self._base + path, proxy=self._proxy, **options)

    def abort(self) -> None:
        """Drop all connections at once. An orderly end would wait for a host that may be gone."""
        for transport, raw in self.connector.checked.items():
            with contextlib.suppress(OSError):
                raw.shutdown(socket.SHUT_RDWR)
            if not transport.is_closing():  # Python 3.11 cannot abort one that was closed twice
                transport.abort()
        self.connector.checked.clear()

    @override
    async def close(self) -> None:
        """Drop all connections, and take no more requests."""
        self.abort()
        await self._session.close()

    def explain(self, error: BaseException) -> OSError:
        """Return an error with one line for the user. Those of aiohttp hold the request's headers, and so the secret."""
        url = self._invitation.url
        if isinstance(error, _WrongCertificateError):
            return RefusedError(
                f"{url}: wrong certificate: another host answers at this address, or the host has a new folder; "
                "check the address, or get its current invitation"
            )
        if isinstance(error, aiohttp.ClientHttpProxyError):
            return self.unreachable(f"the proxy answers with status {error.status}")
        if isinstance(error, aiohttp.ClientResponseError):
            return self.refusal(error.status, f"the host answers with status {error.status}")
        if isinstance(error, aiohttp.ClientSSLError):
            return self.unreachable("a program other than `dopt host` answers")
        cause = error
        if isinstance(error, aiohttp.ClientConnectorError):
            cause = error.os_error
        if isinstance(cause, socket.gaierror):
            return self.unreachable("the name is not known")
        if isinstance(cause, OSError) and cause.errno and not isinstance(cause, ssl.SSLError):
            return self.unreachable(terminal.reason(cause))
        if isinstance(cause, asyncio.TimeoutError):
            return self.unreachable("no answer")
        return self.unreachable("the connection broke")

    def refusal(self, status: int, line: str) -> OSError:
        """Return the error for a status of the host."""
        url = self._invitation.url
        if status == 401:
            return RefusedError(f"{url}: wrong invitation: the host does not accept its secret; get the current one")
        if status == 410:
            return RewoundError()
        if status in (409, 413):
            return RefusedError(f"{url}: {line}")
        return as_refusal(OSError(f"{url}: {line}"))

    def unreachable(self, why: str) -> OSError:
        """Return the error for a host that does not answer."""
        route = ""
        advice = "check that `dopt host` runs, and that its port is open and forwarded"
        if self._proxy is not None:
            route = f" through the proxy {self._proxy.host}:{self._proxy.port}"
            advice += ", and HTTPS_PROXY"
        return as_refusal(OSError(f"{self._invitation.url}: the host is unreachable{route} ({why}); {advice}"))

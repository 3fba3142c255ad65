"""The port of a host, with requests that no client of ours sends: without the secret, too large, idle, or malformed."""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import json
import logging
import os
import socket
import ssl
import time
from pathlib import Path
from urllib.parse import urlencode

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lightning_dopt_command.store.host import gate, listener, objects, server, uploads, wire
from lightning_dopt_command.store.host.invitation import Invitation
from lightning_dopt_command.store.host.server import Host
from lightning_dopt_command.store.stores import RefusedError
from tests.support.hosts import LOOPBACK, client
from tests.support.properties import examples
from tests.support.tools import missing

pytestmark = pytest.mark.usefixtures("patient", "no_complaints")

ROUTES = [("GET", path) for path in ("/feed", "/object", "/upload", "/list")]
ROUTES += [("POST", path) for path in ("/put", "/create", "/delete")]
CONTEXT = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
CONTEXT.check_hostname = False
CONTEXT.verify_mode = ssl.CERT_NONE


@pytest.fixture
def no_complaints():
    """The host prints nothing: every request is handled, and none fills the terminal."""
    lines, handler = [], logging.Handler(logging.WARNING)
    handler.emit = lambda record: lines.append(handler.format(record))
    loggers = [logging.getLogger(name) for name in ("lightning_dopt.host", "aiohttp", "asyncio")]
    for logger in loggers:
        logger.addHandler(handler)
    yield
    for logger in loggers:
        logger.removeHandler(handler)
    assert not lines, lines[0]


def connect(host, source=LOOPBACK):
    return socket.create_connection((LOOPBACK, host.port), source_address=(source, 0))


def secure(host):
    return CONTEXT.wrap_socket(connect(host))


def head(host, method, path, query=(), length=0, **headers):
    """Return the head of a request; ``None`` leaves a header out."""
    secret = wire.authorization(host.invitation(LOOPBACK).secret)
    headers = {"Host": "host", "Authorization": secret, "Content-Length": length} | headers
    lines = [f"{name}: {value}" for name, value in headers.items() if value is not None]
    return "\r\n".join([f"{method} {path}?{urlencode(query)} HTTP/1.1", *lines, "", ""]).encode()


def exchange(connection, data):
    """Return the status and the body of the answer."""
    connection.sendall(data)
    with http.client.HTTPResponse(connection) as response:
        response.begin()
        return response.status, response.read()


def ask(host, method, path, query=(), body=b"", **headers):
    with secure(host) as connection:
        return exchange(connection, head(host, method, path, query, len(body), **headers) + body)


def rest(connection):
    """Wait until the host ends a connection, and return what it has sent."""
    received = b""
    with contextlib.suppress(OSError):
        while block := connection.recv(1 << 16):
            received += block
    return received


def wait_until(condition):
    while not condition():
        time.sleep(0.01)


def files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def outside_the_run(host):
    """Return all files around the host, but its objects and uploads."""
    inside = host.folder / objects.OBJECTS, host.folder / objects.UPLOADS
    return {path: data for path, data in files(host.folder.parent).items() if not set(inside) & set(path.parents)}


def assert_it_serves(host):
    content = os.urandom(100)
    assert ask(host, "POST", "/put", {"key": "still.here"}, content) == (200, b'{"written":true}')
    assert ask(host, "GET", "/object", {"key": "still.here", "start": 0, "end": 100}) == (200, content)


@pytest.mark.slow
@pytest.mark.parametrize("is_first", [True, False])
def test_the_credential_is_checked_before_a_body_is_read(host, is_first):
    right = wire.authorization(host.invitation(LOOPBACK).secret)
    before = files(host.folder)
    for method, path in [*ROUTES, ("GET", "/")]:
        for wrong in (None, "", "Bearer", wire.authorization(bytes(16)), right[:-1], right + "0", "Bearer \xe9"):
            with secure(host) as connection:
                if not is_first:
                    assert exchange(connection, head(host, "GET", "/list"))[0] == 200
                request = head(host, method, path, {"key": "a"}, 1000, Authorization=wrong, Expect="100-continue")
                assert exchange(connection, request) == (401, b"this port needs an invitation")  # no body was sent
                assert rest(connection) == b""
    assert files(host.folder) == before


def test_a_head_may_arrive_in_pieces_but_not_grow_without_end(host):
    with secure(host) as connection:
        request = head(host, "GET", "/list")
        for byte in request[:-1]:
            connection.sendall(bytes([byte]))
        assert exchange(connection, request[-1:]) == (200, b"{}")
    with secure(host) as connection:
        assert exchange(connection, b"GET / HTTP/1.1\r\n" + b"a: b\r\n" * (gate.HEAD // 6))[0] == 401
        assert rest(connection) == b""


def test_only_tls_1_3_is_spoken(host):
    older = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    older.maximum_version = ssl.TLSVersion.TLSv1_2
    older.check_hostname = False
    older.verify_mode = ssl.CERT_NONE
    with connect(host) as connection, pytest.raises((ssl.SSLError, ConnectionError)):
        older.wrap_socket(connection)
    with connect(host) as connection:
        connection.sendall(head(host, "GET", "/list"))
        assert b"HTTP" not in rest(connection)


@pytest.mark.parametrize(
    ("path", "query", "length", "status"),
    [
        ("/put", {"key": "a"}, wire.WHOLE + 1, 413),
        ("/put", {"key": "a"}, None, 411),
        ("/create", {"key": "a", "upload": "u", "length": wire.LARGEST + 1, "start": 0}, 1, 413),
        ("/put", {"key": "a", "upload": "u", "length": 10, "start": 5}, 6, 413),
        ("/put", {"key": "a", "upload": "u", "length": 10, "start": 10}, 1, 400),
        ("/delete", {}, wire.DELETIONS * (wire.KEY_LENGTH + 1) + 1, 413),
    ],
)
def test_sizes_are_checked_before_a_body_is_read(host, path, query, length, status):
    before = files(host.folder)
    with secure(host) as connection:
        assert exchange(connection, head(host, "POST", path, query, length))[0] == status
    assert files(host.folder) == before


@pytest.mark.slow
def test_a_request_deletes_a_limited_number_of_objects_and_a_client_any_number(host, invitation):
    keys = [f"a/{number}" for number in range(wire.DELETIONS + 1)]
    assert ask(host, "POST", "/delete", body="\n".join(keys).encode())[0] == 413

    async def use():
        async with client(invitation) as store:
            await store.put(keys[-1], b"")
            await store.delete(keys)
            assert await store.keys("a") == []

    asyncio.run(use())


@pytest.mark.slow
def test_unfinished_uploads_are_limited_and_expire(host, monkeypatch):
    def send(name, start, key="a"):
        return ask(host, "POST", "/put", {"key": key, "upload": name, "length": 100, "start": start}, b"x")

    monkeypatch.setattr(uploads, "UNFINISHED", 2)
    monkeypatch.setattr(uploads, "GAPS", 2)
    assert [send(name, 0)[0] for name in "uvw"] == [200, 200, 507]
    assert send("u", 1, key="b")[0] == 400
    assert [send("u", start)[0] for start in (2, 4, 6)] == [200, 200, 507]
    monkeypatch.setattr(uploads, "KEPT_SECONDS", 0.0)
    wait_until(lambda: not list((host.folder / objects.UPLOADS).iterdir()))
    assert send("w", 0)[0] == 200
    assert not files(host.folder / objects.OBJECTS)


def test_a_body_that_is_cut_short_writes_nothing(host):
    with secure(host) as connection:
        connection.sendall(head(host, "POST", "/put", {"key": "a"}, 10) + b"12345")
        wait_until(lambda: host._handlers._running)
    wait_until(lambda: not host._handlers._running)
    assert not files(host.folder / objects.OBJECTS)


def test_strangers_of_one_address_displace_only_each_other(host, monkeypatch):
    try:
        socket.create_server(("127.0.0.2", 0)).close()
    except OSError:
        missing("needs a second loopback address, which macOS lacks by default")
    monkeypatch.setattr(listener, "STRANGERS", 4)
    monkeypatch.setattr(listener, "STRANGER_SECONDS", 600.0)
    with contextlib.ExitStack() as stack:
        admitted = stack.enter_context(secure(host))
        assert exchange(admitted, head(host, "GET", "/list"))[0] == 200
        slow = stack.enter_context(secure(host))
        crowd = [stack.enter_context(connect(host, "127.0.0.2")) for _ in range(20)]
        for connection in crowd[:-3]:
            assert rest(connection) == b""
        for connection in (admitted, slow):
            assert exchange(connection, head(host, "GET", "/list"))[0] == 200


def test_connections_with_the_secret_are_limited_too(host, monkeypatch):
    host.stop()
    monkeypatch.setattr(listener, "ADMITTED", 2)
    host.start()
    with secure(host) as one, secure(host) as other:
        for connection in (one, other):
            assert exchange(connection, head(host, "GET", "/list"))[0] == 200
        status, line = ask(host, "GET", "/list")
        assert (status, line.partition(b";")[0]) == (503, b"the host has too many connections")
    wait_until(lambda: ask(host, "GET", "/list")[0] == 200)


@pytest.mark.slow
@pytest.mark.parametrize("stage", ["handshake", "head", "between requests", "body", "feed", "answer"])
def test_an_idle_connection_is_ended(host, monkeypatch, stage):
    (host.folder / objects.OBJECTS / "large").write_bytes(bytes(32 << 20 if stage == "answer" else 0))
    upgrade = {"Connection": "Upgrade", "Upgrade": "websocket", "Sec-WebSocket-Version": 13, wire.CLIENT: "a"}
    sent = {
        "head": head(host, "GET", "/list")[:-2],
        "between requests": head(host, "GET", "/list"),
        "body": head(host, "POST", "/put", {"key": "a"}, 10) + b"12345",
        "feed": head(host, "GET", "/feed", length=None, **upgrade, **{"Sec-WebSocket-Key": "A" * 22 + "=="}),
        "answer": head(host, "GET", "/object", {"key": "large", "start": 0, "end": 32 << 20}),  # which is not read
    }
    connections, is_stranger = lambda: host._handlers._listener.connections, stage in ("handshake", "head")
    monkeypatch.setattr(server, "CHORES_SECONDS", 0.05)
    for name in ("STRANGER_SECONDS", "IDLE_SECONDS"):
        monkeypatch.setattr(listener, name, 600.0)
    with connect(host) if stage == "handshake" else secure(host) as connection:
        connection.sendall(sent.get(stage, b""))
        wait_until(lambda: [other.admitted for other in list(connections().values())] == [not is_stranger])
        monkeypatch.setattr(listener, "STRANGER_SECONDS" if is_stranger else "IDLE_SECONDS", 0.2)
        wait_until(lambda: not connections() and not host._handlers._running)
        received = rest(connection)
    assert received.startswith(b"HTTP/1.1 101") == (stage == "feed")
    assert len(received) < 32 << 20


@pytest.mark.slow
def test_no_key_leaves_the_folder(host, invitation, tmp_path):
    (tmp_path / "neighbor").write_bytes(b"private")
    keys = ["../identity.pem", "../../neighbor", "a/../../identity.pem", str(tmp_path / "neighbor"), "..", ".", ".a"]
    keys += [
        "a//b",
        "a/",
        "..\\identity.pem",
        "%2e%2e/identity.pem",
        "a\0",
        "\uff0e\uff0e/a",
        "a" * 201,
        "a/" * 8 + "a",
    ]
    before = files(tmp_path)
    for key in keys:
        assert ask(host, "GET", "/object", {"key": key, "start": 0, "end": 1000})[0] == 400
        assert ask(host, "GET", "/list", {"key": key})[0] == 400
        assert ask(host, "POST", "/delete", body=key.encode())[0] == 400
        for path in ("/put", "/create"):
            assert ask(host, "POST", path, {"key": key}, b"x")[0] == 400
            assert ask(host, "POST", path, {"key": key, "upload": "u", "length": 1, "start": 0}, b"x")[0] == 400
    for path in ("/identity.pem", "/../identity.pem", "/object/../identity.pem"):
        assert ask(host, "GET", path)[0] == 400
    assert ask(host, "GET", "/object", {"key": "identity.pem", "start": 0, "end": 1000}) == (404, b"")

    async def use():
        async with client(invitation) as store:
            for key in keys:
                with pytest.raises(RefusedError, match="is not a relative path"):
                    await store.put(key, b"x")

    asyncio.run(use())
    assert files(tmp_path) == before


KEYS = st.lists(st.sampled_from(["a", "b", "rounds", "offers", "identity.pem", "..", ".", ""]), max_size=3).map(
    "/".join
)
TEXTS = st.text(max_size=12)
NUMBERS = st.integers(-1, 12) | st.sampled_from([wire.LARGEST + 1, 10**18 - 1, 10**30, "1e3", "\u0663", ""])


@pytest.mark.slow
@examples(100)
@given(KEYS | st.text("a./\\\n\0", max_size=8) | TEXTS)
def test_every_valid_key_is_a_plain_path_below_the_folder(key):
    if wire.is_key(key):
        assert os.path.normpath(Path("/folder", key)) == f"/folder/{key}"


@pytest.mark.slow
def test_any_request_with_the_secret_gets_an_answer_and_keeps_index_and_disk_equal(host):
    before, root = outside_the_run(host), host.folder / objects.OBJECTS
    valid = st.sampled_from(["a", "a/b", "offers/a", "rounds/1"])
    usual = st.fixed_dictionaries(
        {"key": valid, "start": st.integers(0, 2), "end": NUMBERS, "length": st.integers(1, 4)},
        optional={"upload": st.sampled_from("uvwxyz")},
    )
    numbers = dict.fromkeys(("start", "end", "length", "after"), NUMBERS)
    odd = st.fixed_dictionaries({}, optional={"key": KEYS | TEXTS, "upload": KEYS, "epoch": TEXTS, **numbers})

    @examples(100)
    @given(
        st.sampled_from([*ROUTES, ("PUT", "/put"), ("GET", "/put"), ("POST", "/")]),
        usual | odd,
        st.binary(max_size=4) | (valid | KEYS).map(str.encode),
    )
    def check(route, query, body):
        assert ask(host, *route, query, body)[0] in (200, 400, 404, 409, 413)
        on_disk = {path.relative_to(root).as_posix(): len(data) for path, data in files(root).items()}
        assert json.loads(ask(host, "GET", "/list")[1]) == on_disk
        assert outside_the_run(host) == before

    check()
    assert_it_serves(host)


@pytest.mark.slow
@pytest.mark.parametrize("has_secret", [False, True])
def test_malformed_requests_leave_the_host_serving(host, has_secret):
    before = outside_the_run(host)
    secret = {} if has_secret else {"Authorization": None}
    scraps = [b"\r\n", b"\0", b"\xff", b" ", b"%", b"[", b"-", b"9" * 30, b"a" * 9000, b"Content-Length: 1\r\n"]
    scraps += [b"Transfer-Encoding: chunked\r\n", b"Content-Encoding: gzip\r\n", b"Upgrade: websocket\r\n"]
    edits = st.tuples(st.integers(0, 170), st.integers(0, 8), st.sampled_from(scraps) | st.binary(max_size=6))

    @examples(100)
    @given(st.sampled_from(ROUTES), st.lists(edits, min_size=1, max_size=3))
    def check(route, edits):
        request = head(host, *route, {"key": "a", "start": 0, "end": 5}, 5, **secret) + b"12345"
        for start, length, scrap in edits:
            request = request[:start] + scrap + request[start + length :]
        with secure(host) as connection:
            with contextlib.suppress(OSError):
                connection.sendall(request + b"\r\n\r\nthe end\r\n\r\n" + bytes(1000))
                connection.settimeout(0.5)  # the host may rightly wait for a longer body
            answer = rest(connection)
        assert not answer.startswith((b"HTTP/1.1 5", b"HTTP/1.0 5"))
        assert has_secret or answer == b"" or answer.startswith(b"HTTP/1.1 401")

    check()
    assert outside_the_run(host) == before
    assert has_secret or not files(host.folder / objects.OBJECTS)
    assert_it_serves(host)


@pytest.mark.parametrize("target", ["http://[", "http://a:b/", "//[", "http://a:99999/", "*", "\xff"])
def test_a_stranger_never_reaches_the_parser_of_addresses(host, target):
    assert ask(host, "GET", target, Authorization=None)[0] == 401


@pytest.mark.slow
def test_a_new_identity_ends_the_old_invitation_and_keeps_the_run(host, invitation):
    async def read(invitation):
        async with client(invitation) as store:
            return await store.get("a")

    assert ask(host, "POST", "/put", {"key": "a"}, b"kept")[0] == 200
    host.stop()
    (host.folder / "identity.pem").unlink()
    host.start()
    with pytest.raises(RefusedError, match="wrong certificate"):
        asyncio.run(read(invitation))
    assert ask(host, "GET", "/list", Authorization=wire.authorization(invitation.secret))[0] == 401
    assert asyncio.run(read(host.invitation(LOOPBACK))) == b"kept"


def test_a_damaged_identity_is_refused_in_one_line(tmp_path):
    (tmp_path / "identity.pem").write_text("secret: 12")
    with pytest.raises(OSError, match="is damaged; delete it"):
        Host(tmp_path, 0, LOOPBACK).start()


@pytest.mark.slow
@examples(100)
@given(st.sampled_from(["example.org", "10.0.0.1", "::1"]), st.integers(0, 130), st.integers(0, 3), TEXTS)
def test_a_mistyped_invitation_is_refused_without_repeating_it(address, start, length, typed):
    invitation = Invitation(address, 29500, bytes(range(32)), bytes(range(16)))
    word = invitation.word[:start] + typed + invitation.word[start + length :]
    if word.strip() == invitation.word:
        assert Invitation.parse(word) == invitation
        return
    with pytest.raises(ValueError, match="copy the") as raised:
        Invitation.parse(word)
    assert invitation.word[60:80] not in str(raised.value)

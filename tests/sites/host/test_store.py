"""A host and its clients on a sound link. ``test_stores.py`` has the contract that all stores share."""

from __future__ import annotations

import asyncio
import dataclasses
import errno
import os
import stat
import subprocess
import sys
import traceback
from functools import partial

import pytest

from lightning_dopt.errors import as_refusal
from lightning_dopt_command.hosted import joining
from lightning_dopt_command.store import places
from lightning_dopt_command.store.host import index, journal, objects, wire
from lightning_dopt_command.store.host.dialer import proxy_for
from lightning_dopt_command.store.host.invitation import VARIABLE, Invitation
from lightning_dopt_command.store.host.link import ClientLink
from lightning_dopt_command.store.host.server import Host
from lightning_dopt_command.store.host.store import HostStore
from lightning_dopt_command.store.stores import FolderStore, RefusedError, open_store
from tests.support.hosts import LOOPBACK, Relay, appeared, client, retried, until
from tests.support.ports import free_port

pytestmark = pytest.mark.usefixtures("patient")


@pytest.fixture
def requests(monkeypatch):
    """The paths of all requests of clients."""
    paths, request = [], ClientLink.request

    def counted(self, method, path, *arguments, **options):
        paths.append(path)
        return request(self, method, path, *arguments, **options)

    monkeypatch.setattr(ClientLink, "request", counted)
    return paths


def test_a_round_needs_no_request_but_its_writes_and_the_pieces(invitation, requests):
    async def use():
        async with client(invitation) as one, client(invitation) as other:
            assert await other.get("rounds/1") is None
            await one.put("data/1/a/0", b"piece")
            await one.put("offers/1/a", b"offer")
            assert await appeared(other, "offers/1/a") == b"offer"
            assert await other.lengths("data/1") == {"data/1/a/0": 5}
            assert await other.get("data/1/a/0") == b"piece"
            assert await other.create("rounds/1", b"first")
            assert not await one.create("rounds/1", b"second")
            assert await one.get("rounds/1") == b"first"

    asyncio.run(use())
    assert requests == ["/put", "/put", "/object", "/create", "/create"]


@pytest.mark.parametrize("congestion", ["bbr", "reno"])
@pytest.mark.parametrize("length", [0, wire.SMALL + 1, wire.WHOLE, wire.WHOLE + 1, 3_000_001])
def test_a_client_reads_its_own_writes(tmp_path, length, congestion, monkeypatch):
    monkeypatch.setattr(wire, "set_congestion", partial(wire.set_congestion, name=congestion))
    host = Host(tmp_path, 0, LOOPBACK)
    host.start()

    async def use():
        async with client(host.invitation(LOOPBACK)) as store:
            for key in ("offers/a", "parts/a"):
                first, second = os.urandom(length), os.urandom(length)
                assert await store.create(key, first)
                assert not await store.create(key, second)
                assert await store.get(key) == first
                await store.put(key, second)
                assert await store.get(key) == second
                await store.delete([key])
                assert await store.get(key) is None

    try:
        asyncio.run(use())
    finally:
        host.stop()
    assert not list((tmp_path / objects.OBJECTS).iterdir())
    assert not list((tmp_path / objects.UPLOADS).iterdir())


def test_an_object_that_appears_between_a_look_and_the_pause_ends_the_pause(invitation):
    async def use():
        async with client(invitation) as store:
            assert await store.keys("offers") == []
            await asyncio.create_task(store.put("offers/a", b""))
            await asyncio.create_task(store.keys("offers"))
            await store.changed(600.0)
            pause = asyncio.create_task(store.changed(600.0))
            await store.delete(["offers/a"])
            await store.keys("offers")
            assert not pause.done()
            await store.put("offers/b", b"")
            await pause

    asyncio.run(use())


def test_the_folder_is_a_folder_store_and_the_invitation_survives_a_restart(host, invitation):
    async def use():
        folder = FolderStore(host.folder / "objects")
        async with client(invitation) as store:
            await store.put("rounds/1", b"before")
            await store.put("rounds/2", b"deleted")
            host.stop()
            assert await folder.get("rounds/1") == b"before"
            await folder.put("rounds/3", b"meanwhile")
            await folder.delete(["rounds/2"])
            host.start()
            assert host.invitation(LOOPBACK) == invitation
            assert await appeared(store, "rounds/3") == b"meanwhile"
            assert sorted(await store.keys("rounds")) == ["rounds/1", "rounds/3"]
            await folder.put("stop/now", b"stop")
            assert await appeared(store, "stop/now") == b"stop"

    asyncio.run(use())
    assert stat.S_IMODE((host.folder / "identity.pem").stat().st_mode) == 0o600


def test_a_host_that_has_lost_the_run_is_away(host, invitation):
    async def use():
        async with client(invitation) as store:
            await store.put("run.json", b"")
            store.witness = "run.json"
            assert await store.get("rounds/1") is None
            await store.delete(["run.json"])
            with pytest.raises(OSError, match=r"no longer has run\.json"):
                await store.get("rounds/1")
            with pytest.raises(OSError, match=r"no longer has run\.json"):
                await store.create("rounds/1", b"")

    asyncio.run(use())


def test_memory_is_bounded_and_the_old_history_stays_readable(host, invitation, monkeypatch):
    monkeypatch.setattr(index, "NEWEST", 5)
    monkeypatch.setattr(index, "CACHE_BYTES", 3000)
    monkeypatch.setattr(journal, "LOG_BYTES", 3000)
    contents = {f"rounds/{step:03}": os.urandom(1000) for step in range(20)}

    async def use():
        async with client(invitation) as writer, client(invitation) as latecomer:
            for key, content in contents.items():
                assert await writer.create(key, content)
            for store in (writer, latecomer):
                assert sorted(await store.keys("rounds")) == list(contents)
                assert {key: await store.get(key) for key in contents} == contents
                assert not await store.create("rounds/000", b"")
                assert len(store._link.mirror.index.entries) == 5

    asyncio.run(use())
    kept = host._handlers.feeds._journal
    assert (len(kept.index.entries), len(kept.index._cache), len(kept._log)) == (5, 2, 2)


@pytest.mark.slow
def test_each_client_gets_an_offer_once(host, invitation):
    async def use():
        async with (
            Relay(host.port) as relay,
            client(invitation.at(relay.address)) as reader,
            client(invitation) as writer,
        ):
            await reader.keys("offers")
            before = relay.bytes["down"]
            for number in range(10):
                await writer.put(f"offers/{number}", os.urandom(10_000))
                await writer.put(f"data/{number}", os.urandom(10_000))
                for _ in range(3):
                    await appeared(reader, f"offers/{number}")
            assert 100_000 < relay.bytes["down"] - before < 110_000

    asyncio.run(use())


@pytest.mark.slow
def test_visitors_are_the_named_clients_that_have_not_said_goodbye(host, invitation):
    async def use():
        async with Relay(host.port) as relay, client(invitation) as onlooker:
            async with client(invitation, "a") as one, client(invitation.at(relay.address), "b") as other:
                for store in (onlooker, one, other):
                    await store.keys("rounds")
                assert set(host.visitors()) == {"a", "b"}
                relay.target = free_port()
                relay.reset()
                await until(lambda: other._link._socket is None)
            assert set(host.visitors()) == {"b"}

    asyncio.run(use())


def test_a_client_says_goodbye_just_after_a_reset(host, invitation):
    async def use():
        async with Relay(host.port) as relay:
            async with client(invitation.at(relay.address), "b") as store:
                await store.keys("rounds")
                assert set(host.visitors()) == {"b"}
                relay.reset()
                await until(lambda: store._link._socket is None)
            assert not host.visitors()

    asyncio.run(use())


def test_a_goodbye_is_repeated_if_a_reset_has_swallowed_it(host, invitation):
    async def use():
        async with Relay(host.port) as relay:
            async with client(invitation.at(relay.address), "b") as store:
                await store.keys("rounds")
                relay.forget()
                asyncio.get_running_loop().call_later(0.05, relay.reset)
            assert not host.visitors()

    asyncio.run(use())


@pytest.mark.slow
def test_a_machine_leaves_wherever_its_connection_is_reset(host, invitation):
    async def use(after):
        async with Relay(host.port) as relay:
            reset = relay.reset

            def reset_once():
                relay.reset_every = float("inf")
                reset()

            relay.reset, relay.reset_every = reset_once, after
            await joining._say_goodbye(places.RunPlace.of(invitation.at(relay.address)), "b")
            assert not host.visitors(), after

    for after in range(0, 4000, 200):
        asyncio.run(use(after))


def test_each_failure_has_its_own_line_without_the_secret(invitation):
    async def failure(wrong):
        async with client(wrong) as store:
            with pytest.raises(OSError, match=wrong.address) as raised:
                await store.get("run.json")
        printed = "".join(traceback.format_exception(raised.value)) + repr(raised.value) + repr(wrong)
        assert wrong.secret.hex() not in printed
        assert wrong.word not in printed
        assert "\n" not in str(raised.value)
        return type(raised.value), str(raised.value).split(": ")[1]

    assert asyncio.run(failure(dataclasses.replace(invitation, secret=os.urandom(16)))) == (
        RefusedError,
        "wrong invitation",
    )
    assert asyncio.run(failure(dataclasses.replace(invitation, fingerprint=bytes(32)))) == (
        RefusedError,
        "wrong certificate",
    )
    kind, line = asyncio.run(failure(dataclasses.replace(invitation, port=free_port())))
    assert kind is type(as_refusal(OSError()))
    assert line.startswith("the host is unreachable (connection refused); check")


@pytest.mark.parametrize("length", [10, 3_000_000])
def test_a_full_disk_is_reported_and_leaves_no_object(host, invitation, monkeypatch, length):
    def full(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    async def use():
        async with client(invitation) as store:
            with monkeypatch.context() as patch:
                patch.setattr(os, "fsync", full)
                with pytest.raises(OSError, match="No space left"):
                    await store.create("a", bytes(length))
            assert await store.get("a") is None
            assert not list((host.folder / objects.UPLOADS).iterdir())
            assert await store.create("a", bytes(length))

    asyncio.run(use())


def test_a_port_or_a_folder_serves_one_host(host, tmp_path):
    with pytest.raises(OSError, match="another host serves"):
        Host(host.folder, 0, LOOPBACK).start()
    with pytest.raises(OSError, match=f"port {host.port} is in use"):
        Host(tmp_path / "other", host.port, LOOPBACK).start()


def test_a_proxy_carries_everything_and_never_sees_the_secret(host, invitation, monkeypatch):
    far, large = invitation.at("far.invalid:443"), os.urandom(500_000)
    for name in ("https_proxy", "no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)

    async def use():
        async with Relay(host.port, proxy=True) as proxy:
            monkeypatch.setenv("HTTPS_PROXY", f"http://user:password@{proxy.address}")
            async with client(invitation) as store:
                await store.put("near", b"")
            assert not proxy.heads
            async with client(far) as store:
                await store.put("a", large)
                assert await store.get("a") == large
            async with client(dataclasses.replace(far, fingerprint=bytes(32))) as store:
                with pytest.raises(RefusedError, match="wrong certificate"):
                    await store.get("a")
        async with client(far) as store:
            with pytest.raises(OSError, match=f"unreachable through the proxy {proxy.address} ") as raised:
                await store.get("a")
        assert "password" not in str(raised.value)
        return proxy.heads

    for head in asyncio.run(use()):
        assert head.startswith("CONNECT far.invalid:443 ")
        assert "Proxy-Authorization: Basic" in head
        assert invitation.secret.hex() not in head
    monkeypatch.setenv("HTTPS_PROXY", "socks5://127.0.0.1:9")
    with pytest.raises(ValueError, match="HTTPS_PROXY must be http://"):
        HostStore(far)
    monkeypatch.setenv("NO_PROXY", "other.invalid,far.invalid")
    HostStore(far)


def test_open_store_takes_the_invitation_from_the_environment_and_the_address_from_the_url(
    host, invitation, monkeypatch
):
    monkeypatch.delenv(VARIABLE, raising=False)
    with pytest.raises(ValueError, match=VARIABLE):
        open_store(invitation.url)
    monkeypatch.setenv(VARIABLE, invitation.at("elsewhere.invalid:1").word)
    monkeypatch.setenv("DOPT_SITE", "home")
    store = open_store(invitation.url)
    asyncio.run(store.put("a", b"1"))
    assert asyncio.run(retried(store.get, "a")) == b"1"  # on another event loop
    assert set(host.visitors()) == {"home"}


@pytest.mark.slow
def test_host_and_client_need_no_torch_and_print_nothing(tmp_path):
    program = f"""
import asyncio, sys
from lightning_dopt_command.store.host.server import Host
from lightning_dopt_command.store.host.store import HostStore
host = Host({str(tmp_path)!r}, 0, "127.0.0.1")
host.start()
store = HostStore(host.invitation("127.0.0.1"))
asyncio.run(store.put("a", bytes(100_000)))
assert asyncio.run(store.get("a")) == bytes(100_000)
host.stop()
assert not {{"torch", "lightning", "numpy"}} & set(sys.modules)
"""
    done = subprocess.run([sys.executable, "-X", "dev", "-c", program], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


def test_an_object_flushes_its_own_name_and_those_of_new_folders_only(tmp_path, monkeypatch):
    held, flushed = objects.Objects(tmp_path), []
    monkeypatch.setattr(objects, "to_disk", flushed.append)

    async def folders(key):
        flushed.clear()
        await held.write(key, b"content", replace=True)
        file, *names = flushed
        assert file.parent.name == objects.UPLOADS
        return [name.relative_to(held.root).as_posix() for name in names]

    async def story():
        assert await folders("data/4/a/0") == ["data/4/a", "data/4", "data", "."]
        assert await folders("data/4/a/1") == ["data/4/a"]
        assert await folders("data/8/a/0") == ["data/8/a", "data/8", "data"]
        await held.delete(["data/8/a/0"])
        assert await folders("data/8/a/0") == ["data/8/a", "data/8", "data"]
        assert await folders(f"{objects.readings.FOLDER}/a") == []
        flushed.clear()
        await held.write("alive/a.1", b"", replace=True)
        assert flushed == []

    asyncio.run(story())


@pytest.mark.parametrize(
    ("host", "variables", "has_proxy"),
    [
        ("192.0.2.5", {"NO_PROXY": "example.org, 192.0.2.0/24"}, False),
        ("192.0.2.5", {"no_proxy": "example.org 192.0.2.5"}, False),
        ("192.0.2.5", {"NO_PROXY": "192.0.3.0/24,2001:db8::/32"}, True),
        ("2001:db8::5", {"NO_PROXY": "10.0.0.0/8,2001:db8::/32"}, False),
        ("gpu.example.org", {"NO_PROXY": "192.0.2.0/24,.example.org"}, False),
        ("gpu.example.org", {"NO_PROXY": "ample.org"}, True),
        ("192.0.2.5", {"NO_PROXY": "*"}, False),
        ("192.0.2.5", {"HTTPS_PROXY": "", "ALL_PROXY": "127.0.0.1:9"}, True),
    ],
)
def test_the_variables_of_proxies_mean_what_they_mean_to_curl(host, variables, has_proxy, monkeypatch):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    for name, value in ({"HTTPS_PROXY": "http://127.0.0.1:9"} | variables).items():
        monkeypatch.setenv(name, value)
    assert (proxy_for(Invitation(host, 29600, bytes(32), bytes(16))) is not None) == has_proxy

"""A host and its clients behind a relay that resets connections, goes silent, or is slow."""

from __future__ import annotations

import asyncio
import os
import time

import pytest

from lightning_dopt_command.store.host import link, listener, objects, server, wire
from lightning_dopt_command.store.stores import FolderStore
from tests.support.clock import real_time
from tests.support.hosts import Relay, appeared, client, retried, until

LARGE = os.urandom(6_000_000)
both_ways = pytest.mark.parametrize("direction", ["up", "down"])


async def move(host, store, direction, content):
    """Move an object in one call, and check it at the other end."""
    folder = FolderStore(host.folder / objects.OBJECTS)
    if direction == "up":
        await store.put("parts/up", content)
        assert await folder.get("parts/up") == content
    else:
        assert await store.get("parts/down") == content


async def provide(invitation, content):
    async with client(invitation) as store:
        await store.put("parts/down", content)


@pytest.mark.slow
@both_ways
@pytest.mark.usefixtures("hasty")
def test_a_transfer_passes_a_link_that_never_carries_it_whole(host, invitation, direction):
    async def use():
        await provide(invitation, LARGE)
        async with Relay(host.port) as relay, client(invitation.at(relay.address)) as store:
            relay.reset_every = len(LARGE) // 4
            await retried(move, host, store, direction, LARGE)
            assert relay.resets >= 3

    asyncio.run(use())


@pytest.mark.slow
@both_ways
@pytest.mark.usefixtures("hasty")
def test_a_later_call_sends_only_what_an_outage_has_left(host, invitation, direction):
    async def use():
        await provide(invitation, LARGE)
        async with Relay(host.port) as relay, client(invitation.at(relay.address)) as store:
            await retried(store.keys, "parts")
            relay.silent_after = 0.7 * len(LARGE)
            while not relay.is_down:
                with pytest.raises(OSError, match="the host is unreachable"):
                    await move(host, store, direction, LARGE)
            relay.is_down = False
            await retried(move, host, store, direction, LARGE)
            assert relay.bytes[direction] < 1.3 * len(LARGE)

    asyncio.run(use())


@pytest.mark.slow
@pytest.mark.usefixtures("hasty")
def test_an_interrupted_download_never_mixes_two_objects(host, invitation):
    async def use():
        await provide(invitation, LARGE)
        async with Relay(host.port) as relay, client(invitation.at(relay.address)) as store:
            relay.silent_after = len(LARGE) // 2
            with pytest.raises(OSError, match="the host is unreachable"):
                await store.get("parts/down")
            await retried(provide, invitation, LARGE[::-1])
            relay.is_down = False
            assert await retried(store.get, "parts/down") == LARGE[::-1]

    asyncio.run(use())


@pytest.mark.slow
@pytest.mark.usefixtures("hasty")
def test_half_an_upload_is_no_object_and_starts_again_after_a_restart_of_the_host(host, invitation):
    async def use():
        async with Relay(host.port) as relay, client(invitation.at(relay.address)) as store:
            relay.silent_after = len(LARGE) // 2
            with pytest.raises(OSError, match="the host is unreachable"):
                await store.put("parts/up", LARGE)
            await asyncio.to_thread(host.stop)
            assert not list((host.folder / objects.OBJECTS).iterdir())
            host.start()
            assert not list((host.folder / objects.UPLOADS).iterdir())
            relay.is_down = False
            await retried(move, host, store, "up", LARGE)

    asyncio.run(use())


@pytest.mark.slow
@real_time
@both_ways
@pytest.mark.usefixtures("hasty")
def test_a_slow_transfer_outlasts_every_timeout(host, invitation, monkeypatch, direction):
    longest, content = 1.0, LARGE[: wire.WHOLE]
    for module, name in ((link, "STALL"), (link, "CONNECT"), (link, "SILENCE"), (listener, "IDLE_SECONDS")):
        monkeypatch.setattr(module, name, longest)
    monkeypatch.setattr(server, "CHORES_SECONDS", 0.1)
    monkeypatch.setattr(wire, "WHOLE", 20 * len(content))  # one request, which could not resume
    content *= 20

    async def use():
        await provide(invitation, content)
        async with Relay(host.port) as relay, client(invitation.at(relay.address)) as store:
            await store.keys("parts")
            relay.pause, began = 0.04, time.monotonic()
            await move(host, store, direction, content)
            assert time.monotonic() - began > 3 * longest
            assert relay.connections == 2  # the feed, and the request

    asyncio.run(use())


@pytest.mark.slow
@both_ways
@pytest.mark.usefixtures("hasty")
def test_a_connection_that_stalls_is_replaced_while_the_feed_lives(host, invitation, monkeypatch, direction):
    monkeypatch.setattr(link, "SILENCE", 600.0)

    async def use():
        await provide(invitation, LARGE)
        async with Relay(host.port) as relay, client(invitation.at(relay.address)) as store:
            await store.keys("parts")
            monkeypatch.setattr(link, "STALL", 1.0)
            relay.pause = 0.001
            moving = asyncio.create_task(retried(move, host, store, direction, LARGE))
            await until(lambda: relay.bytes[direction] > len(LARGE) // 4)
            feed, *requests = relay.open
            relay.lost.update(requests)
            await moving
            assert feed in relay.open

    asyncio.run(use())


@pytest.mark.slow
@pytest.mark.usefixtures("hasty")
def test_silence_is_reported_and_the_store_recovers_with_what_it_has_missed(host, invitation):
    async def use():
        async with (
            Relay(host.port) as relay,
            client(invitation.at(relay.address), "far") as store,
            client(invitation) as other,
        ):
            await retried(other.put, "offers/old", b"old")
            await appeared(store, "offers/old")
            relay.go_down()
            await retried(other.delete, ["offers/old"])
            await retried(other.put, "offers/new", b"new")
            await until(lambda: store.silence() > link.SILENCE and host.visitors()["far"] > link.SILENCE)
            for request in (store.get("offers/old"), store.keys("offers"), store.put("a", b"")):
                with pytest.raises(OSError, match=r"the host is unreachable \(no answer\)"):
                    await request
            relay.is_down = False
            assert await appeared(store, "offers/new") == b"new"
            assert await retried(store.keys, "offers") == ["offers/new"]
            await until(lambda: store.silence() < link.SILENCE and host.visitors()["far"] < link.SILENCE)

    asyncio.run(use())


@pytest.mark.slow
@pytest.mark.usefixtures("hasty")
def test_a_machine_with_a_new_address_connects_again(host, invitation):
    async def use():
        async with Relay(host.port) as relay, client(invitation.at(relay.address)) as store:
            await retried(store.put, "offers/1", b"1")
            relay.forget()
            await retried(store.put, "offers/2", b"2")
            assert sorted(await retried(store.keys, "offers")) == ["offers/1", "offers/2"]

    asyncio.run(use())

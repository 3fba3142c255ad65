"""What a host and its clients meet in a week: many records, absent name servers, a full disk."""

import asyncio
import errno
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from lightning_dopt_command.store import packs, series
from lightning_dopt_command.store.host import index, server
from lightning_dopt_command.store.host.objects import Objects
from lightning_dopt_command.store.stores import FolderStore
from tests.support.hosts import LOOPBACK, Relay, client, retried, until


@pytest.mark.slow
@pytest.mark.parametrize("number", [1, 2])
def test_old_records_leave_the_listing_but_can_be_read_and_not_created(host, invitation, patient, monkeypatch, number):
    monkeypatch.setattr(index, "NEWEST", 3)
    monkeypatch.setattr(packs, "LOOSE", 4)
    monkeypatch.setattr(packs, "IN_A_PACK", 10)
    monkeypatch.setattr(server, "PACKING_SECONDS", 0.01)
    run = host.folder / "objects" / series.prefix(number)
    records = {f"rounds/{step:010}": b"record\n%d" % step for step in range(35)}
    keys = list(records)
    host.stop()
    (run / "rounds").mkdir(parents=True)
    for key, content in (records | {"run.json": b"{}"}).items():
        (run / key).write_bytes(content)
    host.start()

    async def use():
        await until(lambda: len(packs.loose(run)) == 5)
        async with client(invitation) as whole:
            store = series.store_of(whole, number)
            assert not await store.create(keys[7], b"a fork")
            for reader in (store, FolderStore(run)):
                assert sorted(await reader.keys("rounds")) == [keys[0], *keys[-4:]]
                assert {key: await reader.get(key) for key in keys} == records
            monkeypatch.delattr(Objects, "lengths")  # the mirror answers
            assert sorted(await store.keys_after("rounds", keys[-3])) == keys[-2:]

    asyncio.run(use())
    assert len(list((run / packs.FOLDER).iterdir())) == 3


@pytest.mark.slow
def test_silent_name_servers_hold_up_neither_the_link_nor_other_threads(invitation, hasty, monkeypatch):
    monkeypatch.setenv("no_proxy", "*")
    real = socket.getaddrinfo
    answers = threading.Event()
    waiting = []

    def look_up(name, *arguments, **options):
        if not answers.is_set():
            waiting.append(name)
        answers.wait()
        return real(LOOPBACK, *arguments, **options)

    async def use():
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        async with Relay(invitation.port) as relay:
            monkeypatch.setattr(socket, "getaddrinfo", look_up)
            answers.set()
            async with client(invitation.at(relay.address.replace(LOOPBACK, "pc.test"))) as store:
                await retried(store.put, "a", b"")
                answers.clear()
                try:
                    for _ in range(3):
                        relay.reset()
                        await asyncio.wait_for(retried(store.put, "a", b""), 60)
                    assert await asyncio.wait_for(asyncio.to_thread(list, waiting), 60) == ["pc.test"]
                finally:
                    answers.set()

    asyncio.run(use())


def test_a_client_that_only_looks_learns_of_a_full_disk(invitation, patient, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(Objects, "_write", fail)
    monkeypatch.setattr("lightning_dopt_command.store.host.handlers._FULL_SECONDS", 600)

    async def use():
        async with client(invitation) as writer, client(invitation) as watcher:
            await watcher.clock()
            assert not watcher.is_full()
            with pytest.raises(OSError, match="No space"):
                await writer.put("a", b"")
            await watcher.clock()
            assert watcher.is_full()

    asyncio.run(use())

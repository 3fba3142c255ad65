"""A host serves the runs of later fits as it does the first."""

import asyncio

import pytest

from lightning_dopt_command.store import series
from lightning_dopt_command.store.host import index
from tests.support.hosts import client


@pytest.mark.slow
def test_the_history_of_all_runs_is_bounded_and_the_latest_is_pushed(invitation, monkeypatch, patient):
    monkeypatch.setattr(index, "NEWEST", 3)
    keys = [f"rounds/{step}" for step in range(5)]

    async def use():
        async with client(invitation) as whole:
            runs = {number: series.store_of(whole, number) for number in (1, 2, 10)}
            for number, store in runs.items():
                for key in keys:
                    assert await store.create(key, b"%d" % number)
            for number, store in runs.items():
                assert sorted(await store.keys("rounds")) == keys
                assert {await store.get(key) for key in keys} == {b"%d" % number}
            assert sorted(whole._link.mirror.index.entries) == [series.prefix(10) + key for key in keys[2:]]

    asyncio.run(use())
    assert index.is_pushed(series.prefix(2) + keys[0], 1)


@pytest.mark.slow
def test_a_stop_in_the_folder_reaches_the_machines_of_a_later_run(host, invitation, patient):
    async def use():
        async with client(invitation) as whole:
            second = series.store_of(whole, 2)
            await second.put("run.json", b"{}")
            folder = host.folder / "objects" / series.prefix(2) / "stop"
            folder.mkdir()
            (folder / "request").touch()
            while not await second.keys("stop"):
                await second.changed(1.0)
            assert not await whole.keys("stop")

    asyncio.run(asyncio.wait_for(use(), 100))

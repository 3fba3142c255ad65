"""Heartbeats at a host, where a machine deletes its old ones together."""

import asyncio

from lightning_dopt.sites.heartbeats import KEPT_AT_HOST, Heartbeats
from lightning_dopt_command.store.client import Client
from tests.support.virtual_host import HostBucket, HostLink
from tests.support.virtual_store import run_virtually


def heartbeats_of(bucket, site):
    return Heartbeats(Client(HostLink(bucket, 0.01), 60.0, warn=print), site)


def test_a_newcomer_goes_by_the_newest_heartbeat_of_the_latest_start():
    async def story():
        bucket = HostBucket()
        bucket.write("alive/0-aaaaaaaa.500.0.1000.behind", b"")
        own = heartbeats_of(bucket, "0-bbbbbbbb")
        beating = asyncio.ensure_future(own.beat(step=lambda: 0, interval=lambda: 1.0, wanted=lambda: True))
        await asyncio.sleep(0.5)
        kept = []
        for _ in range(14):
            newcomer = heartbeats_of(bucket, "1-cccccccc")
            await newcomer.look()
            assert newcomer.behind() == ({0} if own.is_behind else set())
            kept.append(len(bucket.keys("alive")))
            own.is_behind = not own.is_behind
            await asyncio.sleep(1.0)
        beating.cancel()
        await own.withdraw()
        assert (min(kept), max(kept)) == (1, KEPT_AT_HOST)
        assert not bucket.keys("alive")

    run_virtually(story())

"""Real stores: a folder, a host, and S3 on a SeaweedFS server. ``gs://`` and ``az://`` are only opened, without a connection."""

from __future__ import annotations

import asyncio
import errno
import json
import math
import os
import subprocess
import sys
import time
import uuid
from functools import partial

import pytest
import torch
from safetensors.torch import load_file

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.cli import main
from lightning_dopt.sites import joining
from lightning_dopt.sites.options import SiteOptions
from lightning_dopt_command.store import log, stores
from lightning_dopt_command.store.client import Client
from lightning_dopt_command.store.host.invitation import VARIABLE
from lightning_dopt_command.store.stores import BucketStore, RefusedError, open_store
from tests.support import hosts, s3, tools
from tests.support.clock import real_time
from tests.support.full import FULL
from tests.support.real_sites import chaos, in_fork, in_forks
from tests.support.trainer_tools import Regressor, regression, trainer
from tests.support.virtual_sites import Run, content, records, start


@pytest.fixture(scope="module")
def bucket(tmp_path_factory):
    """The options of a client."""
    if s3.MISSING:
        tools.missing(s3.MISSING)
    with s3.server(tmp_path_factory.mktemp("s3")) as port:
        yield s3.options(port)


@pytest.fixture
def host_url(tmp_path, monkeypatch):
    process = hosts.HostProcess(tmp_path / "host")
    monkeypatch.setenv(VARIABLE, process.invitation.word)
    yield process.invitation.url
    process.kill()


@pytest.fixture(params=["folder", "s3", "host"])
def place(request, tmp_path):
    if request.param == "folder":
        return str(tmp_path / "run"), None
    if request.param == "host":
        return request.getfixturevalue("host_url"), None
    return f"s3://{s3.BUCKET}/{uuid.uuid4().hex}/run", request.getfixturevalue("bucket")


@pytest.mark.slow
def test_the_requests(place):
    async def use():
        store, large = open_store(*place), os.urandom(9_000_000)
        assert await store.get("a/b") is None
        assert await store.keys("a") == []
        assert await store.create("a/b", b"1")
        assert not await store.create("a/b", b"2")
        await store.put("a/c/d", large)
        await store.put("ab/c", b"")
        assert (await store.get("a/b"), await store.get("a/c/d"), await store.get("ab/c")) == (b"1", large, b"")
        assert sorted(await store.keys("a")) == ["a/b", "a/c/d"]
        assert await store.lengths("a") == {"a/b": 1, "a/c/d": len(large)}
        await store.delete(["a/none", "a/c/d"])
        assert await store.keys("a") == ["a/b"]

    in_fork(use)


@pytest.mark.slow
def test_racing_processes_read_one_whole_winner(place):
    keys = 100 if FULL else 30 if place[1] is None else 6

    def racer(number):
        async def race():
            client = Client(open_store(*place), 60.0, print)
            return await asyncio.gather(*(client.decide(f"race/{k}", bytes([number]) * 50_000) for k in range(keys)))

        return lambda _: asyncio.run(race()), 1

    first, *others = in_forks(*map(racer, range(4)))
    assert all(theirs == first for theirs in others)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_kills_and_a_pause_leave_one_history(place, tmp_path):
    kills = 30 if FULL else 3
    assert chaos(*place, tmp_path, kills).rounds >= 2 * kills + 30


@pytest.mark.slow
def test_two_sealed_sites_train_through_s3_and_the_commands_read_the_run(bucket, tmp_path):
    pytest.importorskip("cryptography")
    url = f"s3://{s3.BUCKET}/sealed"

    def site(name):
        def work(rank):
            os.environ.update(s3.environment(bucket), DOPT_SECRET="shared", DOPT_SITE=name)
            module = Regressor()
            strategy = dopt.SiteStrategy(url, plans.slow_link(4), min_sites=2, pace=False)
            trainer(strategy, 1, max_steps=6).fit(module, regression())
            if name == "a":
                main(["export", url, str(tmp_path)])
                main(["status", url])
            return module.state_dict()

        return work, 1

    (one,), (other,) = in_forks(site("a"), site("b"))
    torch.testing.assert_close(one, other, rtol=0, atol=0)
    torch.testing.assert_close(load_file(tmp_path / "model.safetensors"), dict(one), rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_eight_sites_at_s3_read_one_mean_and_end_with_one_model(bucket):
    url = f"s3://{s3.BUCKET}/{uuid.uuid4().hex}/run"

    def site(name, _):
        def tensors():
            return start({f"h.{k}.w": (64, 64) for k in range(4)})

        run = Run(plans.slow_link(16, bits=1), 64, tensors=tensors, piece_elements=512, starts=os.getpid())
        options = {"min_sites": 8, "quorum": 1.0, "averaging": "pieces"}
        ended = asyncio.run(run.site(name, open_store(url, bucket), seconds=0.05, **options))
        return torch.cat(list(ended.weights.tensors.values()))

    async def stored():
        store = open_store(url, bucket)
        return {key: await store.get(key) for key in [log.MODEL, *await store.keys("rounds")]}

    first, *others = (weights for (weights,) in in_forks(*((partial(site, k), 1) for k in range(8)), timeout=500))
    assert all(torch.equal(weights, first) for weights in others)
    objects = in_fork(stored)
    rounds = records(objects)[1:]
    assert sum(record["means"] and len(record["counted"]) == 8 for record in rounds) > len(rounds) / 2
    assert all(mean_bytes < 0.6 * numel for numel, _, mean_bytes in json.loads(content(objects, log.MODEL))["pieces"])


@pytest.mark.slow
def test_wrong_keys_are_refused_in_one_line(bucket):
    async def enter():
        store = open_store(f"s3://{s3.BUCKET}/run", bucket | {"secret_access_key": "wrong"})
        with pytest.raises(RefusedError, match="access is denied") as raised:
            await joining.enter(store, SiteOptions("a"), plans.diloco(), print)
        return str(raised.value)

    assert "\n" not in in_fork(enter)


TRAINS = """
from tests.support.trainer_tools import Regressor, regression, trainer
trainer("slow_link", 1, max_steps=12).fit(Regressor(), regression())
"""


@pytest.mark.slow
def test_dopt_join_trains_at_a_bucket_and_its_folder_leads_there(bucket, tmp_path):
    url, folder = f"s3://{s3.BUCKET}/{uuid.uuid4().hex}", str(tmp_path / "machine")

    def said(*words):
        command = [sys.executable, "-m", "lightning_dopt_command", *words]
        variables = os.environ | s3.environment(bucket)
        return subprocess.run(command, env=variables, check=True, stdout=subprocess.PIPE, text=True).stdout

    said("join", url, "--dir", folder, "--", sys.executable, "-c", TRAINS)
    status = said("status", folder)
    assert status.startswith(url)
    assert "step 12 of 12" in status


def behind_a_relay(bucket, use, **options):
    """Return ``use(store, relay)`` for a new path in the bucket."""

    async def run():
        async with hosts.Relay(int(bucket["endpoint"].rpartition(":")[2])) as relay:
            given = bucket | options | {"endpoint": f"http://{relay.address}"}
            return await use(open_store(f"s3://{s3.BUCKET}/{uuid.uuid4().hex}", given), relay)

    return in_fork(run)


@pytest.mark.slow
@real_time
def test_a_slow_bucket_outlasts_every_timeout(bucket, monkeypatch):
    monkeypatch.setattr(stores, "STALL", 1.0)
    monkeypatch.setattr(stores, "SLOW_UPLOAD", 1e9)
    content = os.urandom(1 << 20)

    async def use(store, relay):
        relay.pause = 0.04
        with pytest.raises(OSError, match="the next try gets twice the time"):
            await store.put("a", content)
        await hosts.retried(store.put, "a", content)
        assert await store.create("b", content)  # at the first try
        began = time.monotonic()
        assert await store.get("a") == content
        assert time.monotonic() - began > 2 * stores.STALL

    behind_a_relay(bucket, use)


@pytest.mark.slow
@pytest.mark.parametrize("request_", ["get", "keys", "delete", "put", "create"])
def test_a_request_to_a_bucket_ends_when_it_stalls_and_can_be_repeated(bucket, monkeypatch, request_):
    monkeypatch.setattr(stores, "STALL", 1.0)
    monkeypatch.setattr(stores, "SLOW_UPLOAD", 1e9)
    content = os.urandom(1 << 20)
    arguments = {"get": ["a"], "keys": ["b"], "delete": [["a"]], "put": ["b", content], "create": ["b", content]}

    async def use(store, relay):
        await hosts.retried(open_store(store.url, bucket).put, "a", content)
        if request_ in ("keys", "delete"):
            relay.go_down()
        else:
            relay.silent_after = len(content) // 2
        with pytest.raises(OSError, match=r"(?i)no answer|error"):
            await getattr(store, request_)(*arguments[request_])
        await hosts.until(lambda: not relay.open)  # the client has closed the stalled connection
        relay.is_down, relay.silent_after = False, math.inf
        return await hosts.retried(getattr(store, request_), *arguments[request_])

    expected = {"get": content, "keys": [], "create": True}
    assert behind_a_relay(bucket, use) == expected.get(request_)


def test_a_timeout_in_the_options_is_the_only_limit_of_an_upload(bucket, monkeypatch):
    monkeypatch.setattr(stores, "SLOW_UPLOAD", 1e15)

    async def use(store, _):
        monkeypatch.setattr(stores, "STALL", 0.0)
        return await store.create("a", bytes(1 << 20))

    assert behind_a_relay(bucket, use, timeout="1h")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("url", "options"),
    [
        ("gs://bucket/run", {"skip_signature": True, "base_url": "http://127.0.0.1:9"}),
        ("az://bucket/run", {"account_name": "dummy", "account_key": "ZHVtbXk=", "endpoint": "http://127.0.0.1:9"}),
    ],
)
def test_other_clouds_can_be_opened(url, options):
    pytest.importorskip("obstore")

    async def opened():
        reader = open_store(url, options)._reader
        return type(reader).__name__, reader.prefix

    assert in_fork(opened) == ({"gs": "GCSStore", "az": "AzureStore"}[url[:2]], "run")


def test_a_fork_of_a_process_that_has_used_a_bucket_is_refused(monkeypatch):
    pytest.importorskip("obstore")
    monkeypatch.setattr(BucketStore, "_process", os.getpid() + 1)
    with pytest.raises(RuntimeError, match="start_method='spawn'"):
        open_store("s3://bucket/run", s3.options(9))


def test_a_folder_without_hard_links_needs_a_closer(tmp_path, monkeypatch):
    def link(*_):
        raise OSError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(os, "link", link)
    with pytest.raises(ValueError, match="closer=NAME"):
        asyncio.run(joining.enter(open_store(str(tmp_path)), SiteOptions("a"), plans.diloco(), print))
    assert (
        asyncio.run(
            joining.enter(open_store(str(tmp_path)), SiteOptions("0", closer="0"), plans.diloco(), print)
        ).number
        == 0
    )

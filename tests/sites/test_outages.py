"""A store that refuses, loses or goes away, on the virtual clock and in a folder: nothing is lost, and the sites survive."""

from __future__ import annotations

import asyncio
import itertools
import os
import shutil

import pytest
import torch

from lightning_dopt import plans
from lightning_dopt._utils.identity import identity
from lightning_dopt.sites import joining, snapshots, trees
from lightning_dopt.sites.layout import check_plan
from lightning_dopt.sites.model import model_in
from lightning_dopt.sites.options import SiteOptions
from lightning_dopt.sites.site import Site
from lightning_dopt.sites.stored_plan import stored_plan
from lightning_dopt_command.store import stopping
from lightning_dopt_command.store.client import Client, now
from lightning_dopt_command.store.log import open_run
from lightning_dopt_command.store.stores import FolderStore, RefusedError
from tests.support.full import strided
from tests.support.site_rounds import PLANS
from tests.support.virtual_host import HostLink, have_one_model, hosted_run
from tests.support.virtual_sites import Run, Tensors, descend, start, until_killed
from tests.support.virtual_store import VirtualStore, run_virtually

DILOCO = PLANS["diloco"]
FAULTS = ["denied", "not found", "full", "cut short", "dropped"]


def small():
    return start({"w": (8,)})


class Fails(VirtualStore):
    """Fails in one way from the request with the number ``first`` after the site's start, for ``seconds``."""

    def __init__(self, bucket, fault="", first=0, seconds=0.0):
        super().__init__(bucket)
        self.fault, self.first, self.seconds = fault, first, seconds
        self.count, self.until = 0, -1.0

    def _fails(self, writes):
        self.count += self.witness is not None
        if self.count == self.first > 0 > self.until:
            self.until = now() + self.seconds
        elif not (self.seconds and now() < self.until):
            return False
        if self.fault == "denied" or (self.fault == "not found" and writes is not None):
            raise RefusedError(self.fault)
        if self.fault == "full" and writes:
            raise OSError("No space left on device")
        return self.fault == "not found" or bool(writes)

    async def _write(self, write, key, data):
        if not self._fails(writes=True):
            return await write(key, data)
        return await write(key, data[: len(data) // 2]) if self.fault == "cut short" else True

    async def put(self, key, data):
        await self._write(super().put, key, data)

    async def create(self, key, data):
        return await self._write(super().create, key, data)

    async def get(self, key):
        return None if self._fails(writes=None) else await super().get(key)

    async def keys(self, folder):
        self._fails(writes=False)
        return await super().keys(folder)

    async def delete(self, keys):
        if not self._fails(writes=True):
            await super().delete(keys)


async def exported(run):
    """The step and the weights that an export reads; it must write nothing."""
    client = Client(VirtualStore(run.bucket), 20.0, print)
    manifest = await open_run(client, None)
    aliases = {name: [name, list(tensor.shape), "float32"] for name, tensor in run.tensors().items()}
    await snapshots.write_constants(client, "0-00000000", trees.pack({"about": None, "aliases": aliases, "rest": {}}))
    before = dict(run.bucket.objects)
    model = await model_in(client, manifest)
    assert run.bucket.objects == before
    return model["step"], model["state_dict"]


def trained(monkeypatch, *fault, **options):
    """One site, with two snapshots and a sweep."""
    monkeypatch.setattr("lightning_dopt.sites.closing.SNAPSHOT_ROUNDS", 2)
    run = Run(plans.diloco(1, outer_momentum=0.5), 3, {"pace": False, "timeout": 60.0, **options}, small, watches=False)
    store = Fails(run.bucket, *fault)
    return run, store, run.site("0", store, seconds=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_whichever_request_fails_once_the_run_ends_with_the_same_model(fault, monkeypatch):
    _, store, site = trained(monkeypatch)
    expected = run_virtually(site).anchors()
    for first in range(1, store.count + 1):
        run, _, site = trained(monkeypatch, fault, first)
        torch.testing.assert_close(run_virtually(site).anchors(), expected, rtol=0, atol=0, msg=f"request {first}")
        torch.testing.assert_close(run_virtually(exported(run)), (3, expected), rtol=0, atol=0, msg=f"request {first}")


@pytest.mark.slow
@pytest.mark.parametrize("closer", [None, "0"])
@pytest.mark.parametrize("fault", FAULTS[:3])
def test_an_outage_that_is_shorter_than_the_timeout_costs_nothing_but_time(fault, closer, monkeypatch):
    _, store, site = trained(monkeypatch, closer=closer)
    expected = run_virtually(site).anchors()
    for first in strided(range(1, store.count + 1), 3):
        run, _, site = trained(monkeypatch, fault, first, 40.0, closer=closer)
        torch.testing.assert_close(run_virtually(site).anchors(), expected, rtol=0, atol=0, msg=f"request {first}")
        assert run.records[-1]["reached"] == 3


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_after_a_fault_that_lasts_the_user_is_told_and_the_last_round_opens(fault, monkeypatch):
    _, store, site = trained(monkeypatch)
    run_virtually(site)
    for first in strided(range(1, store.count + 1), 4):
        run, _, training = trained(monkeypatch, fault, first, 1e9)
        try:
            run_virtually(asyncio.wait_for(training, 1e4))
            assert run.sites["0"].head.step == 3
        except TimeoutError as error:
            told = str(error)
            assert "memory: " in told, first
        if getattr(site := run.sites.get("0"), "joined", False):
            step, weights = run_virtually(exported(run))
            assert step >= site.head.step, first
            assert step > site.head.step or torch.equal(weights["w"], site.anchors()["w"]), first


def test_a_sleep_longer_than_the_timeout_does_not_count():
    async def story():
        client, tries = Client(VirtualStore(Run(DILOCO, 1).bucket), 30.0, print), itertools.count(1)

        async def get(key):
            if next(tries) <= 3:
                asyncio.get_running_loop()._jumps.now += 3600  # no timer fires, as in a process that is stopped
                raise OSError("connection reset")

        client.store.get = get
        return await client.read("key"), next(tries)

    assert run_virtually(story()) == (None, 5)


def test_keys_that_may_not_delete_are_refused_at_the_start_and_only_named_later():
    class Keeps(VirtualStore):
        refuses = staticmethod(lambda: True)

        async def delete(self, keys):
            if self.refuses():
                raise RefusedError("AccessDenied")

    for options in ({}, {"closer": "a"}):
        run = Run(DILOCO, 8, options)
        with pytest.raises(RefusedError, match="AccessDenied"):
            run_virtually(asyncio.wait_for(run.site("a", Keeps(run.bucket)), 5.0))
    run = Run(DILOCO, 8)
    store = Keeps(run.bucket)
    store.refuses = lambda: "a" in run.sites
    assert run_virtually(run.site("a", store)).head.reached == 8
    assert "old objects stay" in run.warnings[0]


@pytest.mark.slow
def test_nothing_is_written_into_a_mount_point_that_is_empty_for_a_while(tmp_path):
    for name in ("disk", "empty"):
        (tmp_path / name).mkdir()

    def mount(name):
        (tmp_path / "mount").unlink(missing_ok=True)
        (tmp_path / "mount").symlink_to(tmp_path / name)

    async def story(away):
        mount("disk")
        run = Run(DILOCO, 8, {"pace": False})
        entry, loop = await run.enter("a", FolderStore(tmp_path / "mount" / "run")), asyncio.get_running_loop()
        loop.call_later(away, mount, "empty")
        loop.call_later(away + 100, mount, "disk")
        site = await run.site("a", entry=entry)
        shutil.rmtree(tmp_path / "disk" / "run")
        return site.anchors()

    expected = run_virtually(story(1e6))
    for away in (0.0, 3.5, 4.0, 7.9):
        torch.testing.assert_close(run_virtually(story(away)), expected, rtol=0, atol=0)
    assert not os.listdir(tmp_path / "empty")


def test_a_folder_that_another_site_removes_meanwhile_is_made_again(tmp_path, monkeypatch):
    def mkdir(path, *_):
        monkeypatch.undo()
        raise FileExistsError(17, "File exists", str(path))

    monkeypatch.setattr(os, "mkdir", mkdir)
    assert run_virtually(joining.enter(FolderStore(tmp_path), SiteOptions("a"), DILOCO, print)).number == 0


# ---------------------------------------------------------------------- never locked in


@pytest.mark.slow
@pytest.mark.parametrize("averaging", ["all", "pieces"])
@pytest.mark.parametrize("name", PLANS)
def test_after_all_sites_have_died_the_export_has_the_newest_round(name, averaging):
    run, kept = Run(PLANS[name], 100, {"averaging": averaging}), {}
    run.note = lambda site: kept.setdefault(site.head.step, {n: t.clone() for n, t in site.anchors().items()})
    run_virtually(until_killed(run.together(2), asyncio.sleep(20)))
    newest = max(kept)
    for key in [key for key in run.bucket.keys("rounds") if int(key[-10:]) > newest]:
        run.bucket.delete(key)
    for key in run.bucket.keys(f"means/{newest:010}"):  # the sites died before they had averaged
        run.bucket.delete(key)
    assert newest >= 8
    torch.testing.assert_close(run_virtually(exported(run)), (newest, kept[newest]), rtol=0, atol=0)


def test_every_published_plan_that_sites_follow_is_created_from_its_manifest():
    for make in plans.published().values():
        try:
            check_plan(plan := make())
        except (ValueError, TypeError):
            continue
        assert identity(stored_plan(identity(plan))) == identity(plan)
    assert stored_plan({"class": "Plan", "arguments": {"syncs": [{"class": "Unknown", "arguments": {}}]}}) is None


@pytest.mark.slow
def test_a_stopped_run_continues_after_undo():
    run = Run(PLANS["slow_link"], 40)

    async def story():
        client = (await run.enter("a")).client
        await stopping.request(client)
        first, again = await run.site("a"), await run.site("a")
        assert first.stopped
        assert again.head == first.head
        await stopping.undo(client)
        return await run.site("a")

    assert run_virtually(story()).head.reached == run.records[-1]["reached"] == 40


@pytest.mark.slow
def test_min_sites_does_not_wait_for_a_site_that_has_ended_and_sites_say_who_comes_and_goes():
    run = Run(DILOCO, 24, {"min_sites": 2, "grace": 600.0})

    async def story():
        first, _ = await run.together(2, steps=[24, 8])
        return first.ended_at, (await run.site(0, steps=40)).ended_at

    first, later = run_virtually(story())
    assert first < 35
    assert 30 < later - first - 16 < 45  # the other might have started again too
    assert [line for line in run.said if line.startswith("machine 0")] == [
        "machine 0: step 4: machine 1 has joined",
        "machine 0: step 8: machine 1 has ended",
    ]
    run = Run(DILOCO, 24)

    async def death():
        await asyncio.gather(run.site("a"), until_killed(run.site("b"), asyncio.sleep(8)))

    run_virtually(death())
    assert run.said[-1] == "machine a: step 12: machine b is stopped or cut off"


@pytest.mark.slow
def test_a_slow_first_snapshot_shows_progress_and_no_other_site_uploads_one(monkeypatch):
    monkeypatch.setattr(snapshots, "LARGEST", 256)
    monkeypatch.setattr(snapshots, "IN_MEMORY", 256)
    run = Run(DILOCO, 4)
    slow = VirtualStore(run.bucket, up=1e4, size=lambda key, n: 1e6 * (key.startswith("parts/") and n > 100))

    async def second():
        await asyncio.sleep(5)
        return await run.site("b")

    async def story():
        return await asyncio.gather(run.site("a", slow), second())

    run_virtually(story())
    assert len(run.bucket.keys(f"snapshots/{0:010}")) == 1
    assert not any(key.startswith(f"parts/{0:010}/1-") for key in run.bucket.objects)
    assert any(line.startswith("machine a: uploads snapshots/") and "min left" in line for line in run.said)


@pytest.mark.slow
def test_a_laptop_that_sleeps_within_a_step_returns_as_after_any_outage():
    """On Windows the clock runs on, so that step seems to take minutes."""
    run = hosted_run(plans.slow_link(), 300)
    outages = []

    async def laptop():
        await asyncio.sleep(0.01)
        site = Site(
            await run.enter(1, HostLink(run.bucket, outages=outages)), run.layout, Tensors(run.tensors()), run.steps
        )
        await site.join()
        while not site.ended:
            site.skip()
            seconds = 180.0 if site.step >= 40 and not outages else 1.0
            if seconds > 1:
                outages.append((now(), now() + seconds + 5))
            await asyncio.sleep(seconds)
            descend(1, site.weights.tensors, site.step + 1)
            site.stepped(seconds)
            site.trained(4)
            if site.due:
                await site.sync()
        await site.finish()
        site.close()
        return site

    async def story():
        return await asyncio.gather(run.site(0, HostLink(run.bucket)), laptop())

    sites = run_virtually(story())
    back = next(record for record in run.records if record["step"] > 100 and len(record["counted"]) == 2)
    assert back["step"] < 260
    assert run.records[-3]["setting"]["turn"] == run.records[3]["setting"]["turn"]
    assert not [line for line in run.warnings if "slow" in line]
    assert have_one_model(run, sites)

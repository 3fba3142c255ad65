"""A site that is cut off trains on, and returns; on the virtual clock."""

from __future__ import annotations

import asyncio
import math
from types import SimpleNamespace

import pytest
import torch

from lightning_dopt import plans
from lightning_dopt.sites import reunion, trees
from lightning_dopt.sites.anchors import Anchor
from lightning_dopt.sites.model import read_model
from lightning_dopt_command.store.client import now
from tests.support.virtual_host import HostLink, have_one_model, hosted_run, small, train_at_host
from tests.support.virtual_sites import descend, until_killed
from tests.support.virtual_store import run_virtually

NEAR = {}
DILOCO = plans.diloco(4, outer_lr=0.7, outer_momentum=0.5)


def cut(first, last):
    return {"latency": 0.1, "outages": [(first, last)]}


def flat(tensors):
    return torch.cat([tensor.flatten() for tensor in tensors.values()])


def merges(run):
    """The offers with which sites have brought a model."""
    returned = [(record, [record.get("returned"), *record.get("also_returned", ())]) for record in run.records]
    offers = [offer for record, sites in returned for offer in record["offers"] if offer["site"] in sites]
    return [offer for offer in offers if offer.get("share")]


@pytest.mark.slow
def test_rounds_alone_equal_diloco_with_one_replica():
    """The round of step 12 is never answered, so its change goes into that of step 16."""
    run, kept = hosted_run(DILOCO, 40), {}

    def train(number, tensors, step):
        if step == 29:
            kept["anchor"] = flat(run.sites[0].anchors())
        descend(number, tensors, step)

    train_at_host(run, [1.0], [cut(11, 40)], train=[train])
    live = small()
    anchor, velocity = flat(live), 0.0
    for step in range(1, 29):
        descend(0, live, step)
        if step in (4, 8, 16, 20, 24, 28):
            change = anchor - flat(live)
            velocity = 0.5 * velocity + change
            anchor = anchor - 0.7 * (change + 0.5 * velocity)
            for tensor, values in zip(live.values(), anchor.split(16), strict=True):
                tensor.copy_(values.view_as(tensor))
    torch.testing.assert_close(kept["anchor"], anchor)


@pytest.mark.slow
def test_models_and_momenta_are_averaged_by_the_samples_that_only_they_have_seen(monkeypatch):
    def state(anchor):
        momenta = [entry["momentum_buffer"].flatten() for entry in anchor.optimizer.state.values()]
        return torch.cat([anchor.values, *momenta])

    brought, averaged = [], []
    blobs_of, average_with = reunion.snapshots.blobs_of, Anchor.average_with

    async def noting_blobs(anchors, *rest):
        anchors = list(anchors)
        if not any(anchors[0] in site.history.anchors.values() for site in run.sites.values()):
            brought.append(state(anchors[0]))
        return await blobs_of(anchors, *rest)

    def noting_average(anchor, file, share):
        before = state(anchor)
        average_with(anchor, file, share)
        averaged.append((before, state(anchor)))

    monkeypatch.setattr(reunion.snapshots, "blobs_of", noting_blobs)
    monkeypatch.setattr(Anchor, "average_with", noting_average)
    run = hosted_run(DILOCO, 200)
    sites = train_at_host(run, [0.5, 0.5], [NEAR, cut(10, 80)], samples=[12, 4])
    assert have_one_model(run, sites)
    (offer,) = merges(run)
    assert offer["share"] == pytest.approx(0.25, abs=0.04)
    assert len(averaged) == 2  # at both sites
    for before, after in averaged:
        torch.testing.assert_close(after, (1 - offer["share"]) * before + offer["share"] * brought[-1])


@pytest.mark.slow
def test_both_sides_train_through_three_minutes_and_are_united_at_once():
    run, times = hosted_run(plans.slow_link(), 440), {0: [], 1: []}
    lines = []
    run.said = SimpleNamespace(append=lambda line: lines.append((now(), line)))

    def train(number, tensors, step):
        times[number].append(now())
        descend(number, tensors, step)

    run.train = train
    sites = train_at_host(run, [0.5, 0.5], [NEAR, cut(15, 195)])
    assert have_one_model(run, sites)
    for stepped in times.values():
        assert sum(15 <= time < 195 for time in stepped) >= 0.9 * 360
    (back,) = [time for time, line in lines if "reconnected" in line]
    assert back < 195 + 5
    assert sum("keeps training on its own" in line for line in run.warnings) == 1
    assert run.records[-1]["setting"]["turn"] <= 4  # the outage is not taken for a slow link


@pytest.mark.slow
def test_when_the_host_is_away_all_sites_train_alone_and_count_by_their_samples():
    run = hosted_run(plans.slow_link(), 200)
    sites = train_at_host(run, [0.5, 0.5, 0.5], [cut(10, 70)] * 3)
    assert have_one_model(run, sites)
    assert sorted(offer["share"] for offer in merges(run)) == pytest.approx([1 / 3] * 3, abs=0.08)
    assert min(run.busy.values()) > 0.85 * sites[0].ended_at


@pytest.mark.slow
def test_beyond_the_limit_the_smaller_side_is_dropped_with_one_line(monkeypatch):
    monkeypatch.setattr(reunion, "FARTHEST", 40)
    run = hosted_run(DILOCO, 120)
    sites = train_at_host(run, [0.5, 0.5], [NEAR, cut(5, 45)], samples=[8, 4])
    assert have_one_model(run, sites)
    assert not merges(run)
    assert sum("offline steps are dropped: both sides have trained apart" in line for line in run.warnings) == 1


@pytest.mark.slow
def test_beyond_the_limit_a_larger_side_replaces_the_run(monkeypatch):
    monkeypatch.setattr(reunion, "FARTHEST", 40)
    run = hosted_run(DILOCO, 120)
    sites = train_at_host(run, [0.5, 0.5], [NEAR, cut(5, 45)], samples=[4, 16])
    assert have_one_model(run, sites)
    assert [offer["share"] for offer in merges(run)] == [1.0]
    assert sum("its model replaces the shared model" in line for line in run.warnings) == 1


@pytest.mark.slow
@pytest.mark.parametrize("links", [[NEAR, cut(10, 60)], [cut(10, 60)] * 2], ids=["one", "both"])
def test_an_outage_across_the_last_step_ends_with_one_model(links):
    run = hosted_run(plans.slow_link(), 60)
    sites = train_at_host(run, [0.5, 0.5], links)
    assert have_one_model(run, sites)
    assert run.records[-1]["reached"] == 60


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"pace": False}, {"min_sites": 2}])
def test_a_site_that_was_told_to_wait_does_not_train_alone(options):
    run = hosted_run(DILOCO, 40, options=options)
    sites = train_at_host(run, [0.5, 0.5], [cut(5, 60)] * 2)
    assert have_one_model(run, sites)
    assert sites[0].ended_at > 70
    assert not merges(run)


# ---------------------------------------------------------------------- under a launcher


def launched(run, name, folder, link=NEAR, **options):
    folder.mkdir(exist_ok=True)
    return run.site(name, HostLink(run.bucket, **link), 0.5, folder=folder, **options)


def hosted_by(name, steps):
    run = hosted_run(plans.slow_link(), steps)
    constants = {"about": None, "rest": {}, "aliases": {n: [n, [4, 4], "torch.float32"] for n in small()}}

    def train(number, tensors, step):
        if step == 1 and run.sites[name].created:
            asyncio.ensure_future(run.sites[name].store_constants(trees.pack(constants)))  # noqa: RUF006
        descend(number, tensors, step)

    run.train = train
    run.bucket.objects["founder"], run.bucket.appeared["founder"] = name.encode(), -1.0
    return run


def lose_the_host(folder, steps=80):
    """Return the guest of a run whose host is gone for good after ten seconds."""
    run = hosted_by("host", steps)

    async def story():
        host = until_killed(launched(run, "host", folder / "host"), asyncio.sleep(10))
        return (await asyncio.gather(host, launched(run, "guest", folder / "guest", cut(10, math.inf))))[1]

    return run, run_virtually(story())


@pytest.mark.slow
def test_without_the_host_a_machine_ends_with_a_line_and_a_model_in_its_folder(tmp_path):
    run, guest = lose_the_host(tmp_path)
    assert guest.step == 80
    (copy,) = (tmp_path / "guest" / "own").iterdir()
    assert sum(f"`dopt export {copy}` reads it" in line for line in run.warnings) == 1
    model = read_model(str(copy))
    assert model["step"] == 80
    torch.testing.assert_close(dict(model["state_dict"]), guest.weights.tensors, rtol=0, atol=0)


@pytest.mark.slow
def test_a_machine_hosts_the_run_from_its_own_copy(tmp_path):
    _, guest = lose_the_host(tmp_path)
    run, first = hosted_by("guest", 100), {}

    def train(number, tensors, step):
        first.setdefault("step", step)
        first.setdefault("weights", flat(tensors))
        descend(number, tensors, step)

    run_virtually(launched(run, "guest", tmp_path / "guest", train=train))
    assert first["step"] == 81
    assert torch.equal(first["weights"], flat(guest.weights.tensors))


@pytest.mark.slow
def test_the_same_commands_bring_the_lonely_model_into_the_run_when_the_host_is_back(tmp_path):
    run, guest = lose_the_host(tmp_path)
    run.bucket.links.clear()
    run.bucket.appeared = dict.fromkeys(run.bucket.appeared, -1.0)  # the clock begins again
    again = run_virtually(launched(run, "guest", tmp_path / "guest"))
    assert run.records[-1]["reached"] == 80
    assert merges(run)[0]["share"] > 0.9
    torch.testing.assert_close(again.weights.tensors, guest.weights.tensors, rtol=0, atol=0.05)


@pytest.mark.slow
def test_a_machine_that_only_joins_never_brings_the_first_model(tmp_path):
    run = hosted_by("host", 40)

    async def story():
        guest = asyncio.ensure_future(launched(run, "guest", tmp_path / "guest"))
        await asyncio.sleep(300)
        return await asyncio.gather(launched(run, "host", tmp_path / "host"), guest)

    host, guest = run_virtually(story())
    assert host.created
    assert not guest.created
    assert any("for the host's own command (host)" in line for line in run.warnings)


def test_a_site_takes_rounds_alone_again_if_its_link_fails_during_its_return():
    """The second outage begins while its model is on its way to the run."""
    run, kept = hosted_run(DILOCO, 120), {}

    def train(number, tensors, step):
        kept[now()] = flat(run.sites[1].anchors())
        descend(number, tensors, step)

    links = [NEAR, {"latency": 0.2, "outages": [(21, 40), (43, 100)]}]
    assert have_one_model(run, train_at_host(run, [1.0, 1.0], links, train=[descend, train]))
    during = {tuple(anchors.tolist()) for time, anchors in kept.items() if 60 < time < 100}
    assert len(during) >= 40 // 4 - 1

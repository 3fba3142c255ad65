"""Runs of many machines at 135M weights, on the virtual clock: one mean for all, and the capacity of the lines."""

from __future__ import annotations

import asyncio
import re

import pytest
import torch

from lightning_dopt import plans
from lightning_dopt.sites import traffic
from tests.support.crowd import BUCKET, Crowd
from tests.support.scaled_runs import HOME, MINUTE, RENTED

pytestmark = pytest.mark.slow

DATA_CENTER = (1000, 1000)
HOST_AT_HOME = (10, 100)


def forecast(machines, store=RENTED, trains=True):
    lines = traffic.Lines(*(125_000 * mbit for mbit in (*HOME, *store)), latency=0.15, store_trains=trains)
    return traffic.forecast(lines, machines, Crowd.WEIGHTS, Crowd.SECONDS)


def counted(record):
    return {offer["name"] for offer in record["counted"]}


@pytest.mark.parametrize(("machines", "steps"), [(2, 32), (4, 48), (8, 48), (16, 64)])
def test_a_machine_downloads_at_most_one_mean_in_four_bits_as_forecast(machines, steps):
    crowd = Crowd([HOME] * (machines - 1)).play(records=20)
    assert crowd.has_one_model
    assert not crowd.ended
    assert len(counted(crowd.run.records[-1])) == machines
    assert crowd.round_steps <= steps
    assert crowd.download < 75e6

    expected = forecast(machines)
    assert crowd.run.records[-1].get("averagers") == ([0] if expected.quarter.means else None)
    assert crowd.round_steps == 4 * expected.rung.interval
    assert crowd.download == pytest.approx(4 * expected.quarter.down, rel=0.05)


def test_the_mean_in_four_bits_leads_to_the_model_of_reading_all_changes():
    def moved(averaging):
        crowd = Crowd([DATA_CENTER] * 3, plan=plans.slow_link(16, bits=1), averaging=averaging)
        crowd.run.steps = 48
        first = torch.cat(list(crowd.run.tensors().values()))
        crowd.play(until=lambda: len(crowd.ended) == 4)
        assert any(record.get("means") for record in crowd.run.records) == (averaging == "pieces")
        return torch.cat(list(crowd.run.sites["host"].weights.tensors.values())) - first

    exact, rounded = moved("all"), moved("pieces")
    assert 0 < (rounded - exact).norm() < 0.15 * exact.norm()


@pytest.mark.parametrize("store", [RENTED, BUCKET], ids=["a host that only serves", "a bucket"])
def test_the_best_connected_machine_averages_and_the_others_survive_its_death(store):
    crowd = Crowd([HOME] * 6 + [DATA_CENTER], store, trains=False)

    async def story():
        await crowd.wait(records=12)
        assert crowd.run.records[-1]["averagers"] == [6]
        # Between a record and its means is the worst moment.
        closed = crowd.closed
        while crowd.closed == closed:
            await asyncio.sleep(0.01)
        crowd.tasks["m7"].cancel()
        await crowd.wait(records=22, seconds=20 * MINUTE)

    crowd.play(story)
    last = crowd.run.records[-1]
    assert len(crowd.run.records) > 22
    assert counted(last) == {f"m{number}" for number in range(1, 7)}
    assert not last.get("averagers")
    assert crowd.has_one_model


def test_a_late_machine_replays_the_means_of_a_sealed_run():
    crowd = Crowd([HOME] * 7, secret="a long secret of eight friends")
    crowd.names.remove("m7")

    async def story():
        await crowd.wait(records=6)
        await crowd.join("m7")
        await crowd.wait(seconds=3 * MINUTE, until=lambda: crowd.run.sites["m7"].standing.counted > 1)

    crowd.play(story)
    late = crowd.run.sites["m7"]
    assert late.standing.counted > 1
    assert late.head.averagers == (0,)
    assert crowd.has_one_model


def test_the_machine_that_averages_screens_the_changes():
    crowd = Crowd([HOME] * 7)

    async def story():
        await crowd.wait(records=12)
        for values in crowd.run.sites["m3"].weights.tensors.values():
            values.mul_(1e4)
        await crowd.wait(records=24)

    crowd.play(story)
    assert any(record.get("means") and len(counted(record)) == 7 for record in crowd.run.records[12:])
    assert all(values.abs().max() < 10 for values in crowd.run.sites["host"].anchors().values())
    assert crowd.has_one_model


def test_a_bucket_carries_64_machines_with_the_traffic_of_few():
    crowd = Crowd([HOME] * 64, BUCKET, pieces=16).play(records=6)
    assert len(counted(crowd.run.records[-1])) == 64
    assert crowd.has_one_model
    assert not crowd.ended
    # Each piece of all changes is read by one machine, which is one in four here.
    assert crowd.download < 150e6
    assert crowd.round_steps <= 96


def named(lines):
    return {name for line in lines for name in re.findall(r"machine (\w+) slows the run", line)}


def test_a_host_at_home_names_the_surplus_machines_and_a_bucket():
    crowd = Crowd([HOME] * 5, HOST_AT_HOME).play(seconds=5 * MINUTE)
    assert not crowd.ended
    assert named(crowd.run.warnings) == {"m2", "m3", "m4", "m5"}
    assert any("a bucket" in line for line in crowd.run.warnings)


@pytest.mark.parametrize("place", [0, 2])
def test_a_far_slower_line_is_named_on_all_sides_in_any_order_of_joining(place):
    lines = [HOME, HOME]
    lines.insert(place, (1, 10))
    crowd = Crowd(lines).play(seconds=6 * MINUTE)
    assert not crowd.ended
    assert named(crowd.run.warnings) == {f"m{place + 1}"}
    assert sum("slows the run" in line for line in crowd.run.warnings) == 3


def test_a_surplus_machine_with_its_own_data_is_not_told_to_stop():
    crowd = Crowd([HOME] * 3, HOST_AT_HOME)
    crowd.data = {name: f"{number:016x}" for number, name in enumerate(crowd.names)}
    crowd.play(seconds=10 * MINUTE)
    assert named(crowd.run.warnings) == {"m2", "m3"}
    assert not any("stop it" in line for line in crowd.run.warnings)


def test_a_line_that_becomes_slow_later_is_named_too():
    crowd = Crowd([HOME] * 3)

    async def story():
        await crowd.wait(seconds=2 * MINUTE)
        crowd.network.store_line.rates["up"] /= 100
        await crowd.wait(seconds=5 * MINUTE)

    crowd.play(story)
    assert not crowd.ended
    assert any("the host's line sends" in line for line in crowd.run.warnings)


@pytest.mark.parametrize("store", [RENTED, BUCKET], ids=["host", "bucket"])
def test_a_join_does_not_list_all_rounds(store, monkeypatch):
    crowd = Crowd([DATA_CENTER] * 2, store)
    crowd.names.remove("m2")
    listed = []

    def has_new_snapshot():
        newest = max(crowd.network.disk.keys("snapshots")).split("/")[1]
        return f"rounds/{newest}" in sorted(crowd.network.disk.keys("rounds"))[-10:]

    async def story():
        await crowd.wait(until=lambda: crowd.closed > 60 and has_new_snapshot())
        link = crowd.network.link("m2", DATA_CENTER)
        keys = link.keys

        async def after(folder, first=""):
            found = [key for key in await keys(folder) if key > first]
            listed.extend(key for key in found if key.startswith("rounds/"))
            return found

        monkeypatch.setattr(link, "keys", after)
        monkeypatch.setattr(link, "keys_after", after)
        await crowd.join("m2", link)
        await crowd.wait(seconds=MINUTE, until=lambda: crowd.run.sites["m2"].standing.counted > 0)

    crowd.play(story)
    assert crowd.run.sites["m2"].standing.counted > 0
    assert 0 < len(set(listed)) < crowd.closed / 2

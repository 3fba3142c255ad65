"""The exchange of validation sums on a virtual clock: who waits, for how long, and what the result covers."""

import asyncio
import math
from types import SimpleNamespace

import pytest

from lightning_dopt.sites.features.metrics.exchange import MetricExchange
from lightning_dopt.sites.features.metrics.roster import ENDING, Profile, Roster
from lightning_dopt.sites.joining import RunEntry
from lightning_dopt.sites.options import SiteOptions
from lightning_dopt_command.store.client import Client, now
from tests.support.virtual_host import HostBucket, HostLink
from tests.support.virtual_store import run_virtually

EPOCH, EPOCHS = 100.0, 6


async def machine(bucket, number, data, delay=0.0, outages=(), dies_after=None, key="loss", model="model", skips=None):
    """Validate after each epoch. The part of a validation is the name of the data with the epoch."""
    client = Client(HostLink(bucket, 0.05, outages=outages), 1800.0, warn=lambda line: None)
    roster = Roster(RunEntry(client, SiteOptions(f"m{number}"), number, "0" * 8))
    position = 0
    roster.tasks.spawn(roster.beat(lambda: position))
    await roster.announce(Profile(f"m{number}", data))
    metrics = MetricExchange(roster)
    seen = SimpleNamespace(values=[], missing=[], waits=[])
    for epoch in range(1, EPOCHS + 1):
        due = epoch * EPOCH + delay
        await asyncio.sleep(due - now())
        position = epoch + (epoch == skips)
        if epoch == skips:
            continue
        await metrics.begin(epoch, ENDING if epoch == EPOCHS else epoch)
        result = await metrics.merge(key, model, f"{data}{epoch}", sorted)
        metrics.end(result["datasets"])
        seen.values.append(" ".join(result["value"]))
        seen.missing.append(result["missing"])
        seen.waits.append(now() - due)
        if epoch == dies_after:
            roster.tasks.cancel()
            return seen
    await metrics.flush()
    await roster.leave(3.0)
    return seen


def validated(*machines, bucket=None):
    async def run():
        store = bucket or HostBucket()
        return await asyncio.gather(*(machine(store, number, **options) for number, options in enumerate(machines)))

    return run_virtually(run())


def test_equal_data_count_once_and_need_no_wait():
    bucket = HostBucket()
    seen = validated({"data": "a"}, {"data": "b", "delay": 1}, {"data": "a", "delay": 150}, bucket=bucket)
    for one in seen:
        assert one.values == [f"a{epoch} b{epoch}" for epoch in range(1, EPOCHS + 1)]
        assert max(one.waits) < 1.5
    kept = {kind: len(bucket.keys(f"metrics/{kind}")) for kind in ("parts", "results", "done", "alive")}
    assert kept == {"parts": 3, "results": 1, "done": 3, "alive": 0}


def test_a_validation_waits_for_a_slow_machine_with_other_data():
    fast, slow = validated({"data": "a"}, {"data": "b", "delay": 60})
    assert fast.values == slow.values == [f"a{epoch} b{epoch}" for epoch in range(1, EPOCHS + 1)]
    assert fast.waits == pytest.approx([60.5] * EPOCHS, abs=1.5)


def test_no_validation_waits_long_for_a_machine_that_has_passed_it():
    first, _ = validated({"data": "a"}, {"data": "b", "skips": 2})
    assert first.values[1:3] == ["a2", "a3 b3"]
    assert first.missing[1] == ["m1"]
    assert max(first.waits) < 6


def test_no_validation_waits_for_a_dead_machine_or_takes_its_old_part():
    living, _ = validated({"data": "a"}, {"data": "b", "dies_after": 2})
    assert living.values[1:] == ["a2 b2", "a3", "a4", "a5", "a6"]
    assert not any(living.missing)
    assert max(living.waits) < 1


@pytest.mark.parametrize(("until", "last"), [(450, "a6 b6"), (math.inf, "b6")])
def test_a_machine_that_is_cut_off_covers_its_own_data(until, last):
    _, cut_off = validated({"data": "a"}, {"data": "b", "outages": [(299, until)]})
    assert cut_off.values[2:4] == ["b3", "b4"]
    assert cut_off.values[-1] == last
    assert sum(cut_off.waits) < 6


def test_scores_of_other_weights_are_not_merged():
    first, second = validated({"data": "a"}, {"data": "b", "model": "another"})
    assert (first.values[-1], second.values[-1]) == ("a6", "b6")
    assert max(first.waits + second.waits) < 1


def test_machines_with_other_metrics_do_not_wait_for_each_other():
    for one in validated({"data": "a"}, {"data": "b", "key": "accuracy"}):
        assert max(one.waits) < 1

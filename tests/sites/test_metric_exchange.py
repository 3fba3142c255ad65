"""The exchange of validation sums on a virtual clock: who waits, for how long, and what the result covers."""

import asyncio
import math
from types import SimpleNamespace

import pytest

from lightning_dopt.sites.features.metrics import exchange
from lightning_dopt.sites.features.metrics.exchange import MetricExchange, Part
from lightning_dopt.sites.features.metrics.roster import Profile, Roster
from lightning_dopt.sites.joining import RunEntry
from lightning_dopt.sites.options import SiteOptions
from lightning_dopt.strategies.sites.metrics.sums import added_parts, value_of
from lightning_dopt_command.store.client import Client, now
from tests.support.virtual_host import HostBucket, HostLink
from tests.support.virtual_store import run_virtually

EPOCH, EPOCHS = 100.0, 6


def sorted_values(parts):
    return sorted(part.value for part in parts)


async def machine(bucket, number, data, delay=0.0, outages=(), dies_after=None, key="loss"):
    """Validate after each epoch. The part of a validation is the name of the data with the epoch."""
    client = Client(HostLink(bucket, 0.05, outages=outages), 1800.0, warn=lambda line: None)
    roster = Roster(RunEntry(client, SiteOptions(f"m{number}"), number, "0" * 8))
    roster.tasks.spawn(roster.beat())
    await roster.announce(Profile(f"m{number}", data))
    metrics = MetricExchange(roster)
    seen = SimpleNamespace(values=[], stale=[], waits=[])
    for epoch in range(1, EPOCHS + 1):
        due = epoch * EPOCH + delay
        await asyncio.sleep(due - now())
        await metrics.begin(epoch, epoch == EPOCHS, "model")
        result = await metrics.merge(key, f"{data}{epoch}", sorted_values)
        metrics.end(result["datasets"])
        seen.values.append(" ".join(result["value"]))
        seen.stale.append(result["stale"])
        seen.waits.append(now() - due)
        if epoch == dies_after:
            roster.tasks.cancel()
            return seen
    await roster.attempt(metrics.flush(), 10.0)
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
    assert kept == {"parts": 6, "results": 1, "done": 3, "alive": 0}


def test_only_the_last_validation_waits_for_a_slow_machine():
    fast, slow = validated({"data": "a"}, {"data": "b", "delay": 60})
    assert fast.values == slow.values == ["a1", "a2 b1", "a3 b2", "a4 b3", "a5 b4", "a6 b6"]
    assert fast.stale == [[], *[["m1"]] * 4, []]
    assert sum(fast.waits[:-1]) < exchange.FIRST_WAIT + exchange.WAIT_SHARE * 5 * EPOCH + 2
    assert fast.waits[-1] == pytest.approx(60, abs=1)


def test_no_validation_waits_for_a_dead_machine():
    living, _ = validated({"data": "a"}, {"data": "b", "dies_after": 2})
    assert living.values[-1] == "a6 b2"
    assert living.stale[-1] == ["m1"]
    assert max(living.waits) < 1


@pytest.mark.parametrize(("until", "last"), [(450, "a6 b6"), (math.inf, "a2 b6")])
def test_a_machine_that_is_cut_off_uses_the_parts_that_it_has(until, last):
    _, cut_off = validated({"data": "a"}, {"data": "b", "outages": [(299, until)]})
    assert cut_off.values[2:4] == ["a2 b3", "a2 b4"]
    assert cut_off.values[-1] == last
    assert sum(cut_off.waits) < 6


def test_machines_with_other_metrics_do_not_wait_for_each_other():
    for one in validated({"data": "a"}, {"data": "b", "key": "accuracy"}):
        assert max(one.waits) < 1


def test_a_value_that_no_machines_data_decide_is_never_stale():
    def sums(epoch, loss):
        return {"epoch": ("mean", epoch, 1.0), "loss": ("mean", loss, 1.0)}

    merged = added_parts([Part(2, sums(2.0, 3.0)), Part(1, sums(1.0, 7.0))], own_earlier={1: sums(1.0, 4.0)})
    assert {name: value_of(one) for name, one in merged.items()} == {"epoch": 2.0, "loss": 5.0}

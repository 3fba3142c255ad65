"""Validations that come more often than rounds score a mean of the sites, on the virtual clock."""

import asyncio
import math
from itertools import pairwise
from types import SimpleNamespace

import pytest
import torch

from lightning_dopt import plans
from lightning_dopt.sites.member import Member
from lightning_dopt.sites.site import Site
from lightning_dopt_command.store.client import now
from tests.support.virtual_sites import Run, Tensors, descend, start, until_killed
from tests.support.virtual_store import VirtualStore, run_virtually

pytestmark = pytest.mark.slow

PLANS = {
    "diloco": lambda: plans.diloco(40),
    "fragments": lambda: plans.slow_link(80, fragments=2, overlap=10),
}


def flat(tensors):
    return torch.cat([tensors[name].flatten() for name in sorted(tensors)])


async def train(run, entry, every, seen, seconds=1.0, step=descend):
    """Train to the end, and note the validated and the own weights by step."""
    weights = Tensors(run.tensors())
    site = Site(entry, run.layout, weights, run.steps)
    try:
        await site.join()
        while not site.ended:
            site.skip((site.step // every + 1) * every)
            await asyncio.sleep(seconds)
            step(entry.number, weights.tensors, site.step + 1)
            site.stepped(seconds)
            site.trained(4)
            if site.due:
                await site.sync()
            if site.step % every == 0:
                await site.interim.take()
                shown = flat(site.interim.tensors or site.anchors())
                seen[site.step] = SimpleNamespace(shown=shown, own=flat(weights.tensors), name=site.interim.name)
        await site.finish()
        return SimpleNamespace(weights=flat(weights.tensors), seconds=now())
    finally:
        site.close()


def pair(plan, every, second=lambda work: work, every_second=None, steps=120, **options):
    """Return what two sites have validated, their ends, and the keys in the store. ``options`` are for the second."""
    run, seen = Run(plan, steps), [{}, {}]

    async def story():
        entries = [await run.enter(0), await run.enter(1, options.pop("store", lambda _: None)(run.bucket))]
        other = train(run, entries[1], every_second or every, seen[1], **options)
        return await asyncio.gather(train(run, entries[0], every, seen[0]), second(other))

    return seen, run_virtually(story()), list(run.bucket.objects)


def assert_no_repeat(seen):
    assert all(not torch.equal(one.shown, two.shown) for one, two in pairwise(seen.values()))


@pytest.mark.parametrize("plan", PLANS)
def test_all_sites_validate_one_mean_and_train_as_without_it(plan):
    (first, second), ends, keys = pair(PLANS[plan](), every=5)
    assert_no_repeat(first)
    assert all(torch.equal(first[step].shown, second[step].shown) for step in range(5, 121, 5))
    for step in (5, 35, 75):
        mean = (first[step].own + second[step].own) / 2
        assert (first[step].shown - mean).norm() < 0.25 * (flat(start()) - mean).norm()
        assert first[step].name.count("0.5") == 2
    _, undisturbed, _ = pair(PLANS[plan](), every=1000)
    assert torch.equal(ends[0].weights, undisturbed[0].weights)
    assert sum(key.startswith("interim/counted") for key in keys) == 2


@pytest.mark.parametrize("plan", PLANS)
def test_rare_validations_cost_nothing(plan):
    _, ends, keys = pair(PLANS[plan](), every=95, steps=300)
    _, undisturbed, _ = pair(PLANS[plan](), every=1000, steps=300)
    assert not any(key.startswith("interim") for key in keys)
    assert torch.equal(ends[0].weights, undisturbed[0].weights)
    assert ends[0].seconds == undisturbed[0].seconds


def dies(work):
    return until_killed(work, asyncio.sleep(17))


@pytest.mark.parametrize(
    ("trouble", "waits"),
    [({"second": dies}, 1), ({"every_second": 1000}, 3), ({"seconds": 3.0}, 8)],
    ids=["dead", "never validates", "slow until the first round has timed it"],
)
def test_another_site_costs_few_waits(trouble, waits):
    (first, _), ends, _ = pair(plans.diloco(40), every=5, **trouble)
    _, undisturbed, _ = pair(plans.diloco(40), every=1000, **trouble)
    assert_no_repeat(first)
    grace, requests = 10, 24
    assert ends[0].seconds < undisturbed[0].seconds + waits * grace + requests


def test_a_site_behind_a_slow_link_counts_in_each_mean(monkeypatch):
    # The tiny model stands for one with a part that takes longer than a grace period on a home link.
    def link(bucket):
        return VirtualStore(bucket, up=1, down=1, size=lambda key, _: 20 * key.startswith("interim/data"))

    plan = plans.diloco(40)
    monkeypatch.setattr(Member, "home_rate", Run(plan, 0).layout.round_at(40).nbytes / 20)
    (first, second), _, _ = pair(plan, every=5, store=link, steps=30)
    assert all(first[step].name == second[step].name and "'1-" in first[step].name for step in range(5, 30, 5))


def test_a_newcomer_validates_the_same_weights_and_does_not_pull_them_back():
    run, seen = Run(plans.diloco(80), 200), [{}, {}]

    async def late():
        await asyncio.sleep(140)
        await train(run, await run.enter(1), 5, seen[1])

    async def story():
        await asyncio.gather(train(run, await run.enter(0), 5, seen[0]), late())

    run_virtually(story())
    first, second = seen
    assert_no_repeat(first)
    together = min(step for step in first if "'1-" in first[step].name)
    assert together < 160
    assert (first[together].shown - first[together].own).norm() < 0.1 * first[together].own.norm()
    assert all(torch.equal(first[step].shown, second[step].shown) for step in range(together, 201, 5))


@pytest.mark.parametrize("value", [math.nan, 1e6])
def test_a_diverged_site_is_left_out(value):
    def diverge(number, tensors, step):
        descend(number, tensors, step)
        if step == 12:
            tensors["h.0.w"].fill_(value)

    (first, second), _, _ = pair(plans.diloco(40), every=5, step=diverge)
    torch.testing.assert_close(first[15].shown, first[15].own)
    assert torch.equal(second[15].shown, first[15].shown)


def test_a_site_without_the_store_validates_its_own_weights():
    class Failing(VirtualStore):
        async def _transfer(self, *args):
            if 12 < now() < 100:
                raise OSError("connection reset")
            await super()._transfer(*args)

    (first, second), ends, _ = pair(plans.diloco(40), every=5, store=Failing, steps=200)
    assert_no_repeat(first)
    assert_no_repeat(second)
    torch.testing.assert_close(second[20].shown, second[20].own)
    assert torch.equal(ends[0].weights, ends[1].weights)

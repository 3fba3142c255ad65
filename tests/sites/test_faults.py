"""Never two histories, whatever the store and the sites do. ``FULL=1`` tries 1,000 schedules of faults."""

from __future__ import annotations

import asyncio
import itertools
import random
from types import SimpleNamespace

import pytest

from lightning_dopt import plans
from lightning_dopt_command.store.client import now
from lightning_dopt_command.store.log import ForkError
from tests.support.full import FULL
from tests.support.site_faults import PLANS, move, schedule, small
from tests.support.virtual_sites import FaultyStore, Run, until_killed
from tests.support.virtual_store import run_virtually

SEEDS = 1000 if FULL else 16


@pytest.mark.slow
@pytest.mark.timeout(1500)
def test_never_two_histories():
    runs = [(run.starts, len(run.records)) for run in map(schedule, range(SEEDS))]
    assert sum(starts - 3 for starts, _ in runs) > SEEDS  # sites have died


class Separates(FaultyStore):
    """Answers nothing in some periods, each longer than a site waits before it trains alone."""

    periods = ()

    async def _request(self, work, writes=False):
        while any(first <= now() < last for first, last in self.periods):
            await asyncio.sleep(1.0)
        return await super()._request(work, writes)


def separated(seed):
    """Run three sites that die, and are cut off for long, alone or together; return the run."""
    draw = random.Random(seed)
    run = Run(draw.choice([*PLANS[:2], plans.slow_link()]), 120, {}, small, move, 8)
    common = [(first := draw.uniform(10, 80), first + draw.uniform(20, 60))] if seed % 2 else []

    async def restarted(k):
        await asyncio.sleep(draw.uniform(0, 3))
        periods = [*common, (first := draw.uniform(5, 100), first + draw.uniform(20, 80))]
        while True:
            store = Separates(run.bucket, draw.random(), 0.01, 0.0003)
            store.periods = periods
            if site := await until_killed(run.site(k, store, draw.uniform(0.5, 1.5)), store.died.wait()):
                return site

    async def story():
        return await asyncio.wait_for(asyncio.gather(*map(restarted, range(3))), 20_000)

    sites = run_virtually(story())
    assert all(site.head.reached == run.steps for site in sites), seed
    assert all(len(states) == 1 for states in run.seen.values()), f"seed {seed}: two histories"
    assert not any(site.history.reloads for site in sites), seed
    return run


@pytest.mark.slow
@pytest.mark.timeout(3000)
def test_never_two_histories_after_long_separations():
    runs = list(map(separated, range(SEEDS // 2)))
    assert sum("returned" in record for run in runs for record in run.records) > SEEDS // 4


def lying(seed):
    """Return whether a store that lets every ``create`` win has split the run."""
    run = Run(PLANS[0], 30, tensors=small, train=move)

    async def story():
        stores = [FaultyStore(run.bucket, 10 * seed + k, 0.0, 0.0, lies=True) for k in range(3)]
        return await asyncio.gather(*(run.site(k, stores[k]) for k in range(3)), return_exceptions=True)

    ends = run_virtually(story())
    errors = sum(isinstance(end, ForkError) for end in ends)
    assert all(isinstance(end, ForkError) or end.step == 30 for end in ends)
    forks = [step for step, states in run.seen.items() if len(states) > 1 and step < 28]
    assert len(forks) <= 2 * errors  # a site has at most two rounds of a history of its own
    return errors > 0


@pytest.mark.slow
def test_where_create_lies_a_fork_ends_with_an_error_within_two_rounds(monkeypatch):
    clock = SimpleNamespace(time=itertools.count().__next__)  # proposals of the same moment would be equal, and no fork
    monkeypatch.setattr("lightning_dopt.sites.closer.time", clock)
    assert sum(map(lying, range(40 if FULL else 3)))


def test_one_history_also_when_all_sites_propose_at_once(monkeypatch):
    """Head starts make collisions too rare for a few schedules. Here each proposal differs by its time."""
    monkeypatch.setattr("lightning_dopt.sites.closing.head_starts", lambda place: 0.0)
    monkeypatch.setattr("lightning_dopt.sites.closer.time", SimpleNamespace(time=itertools.count().__next__))
    run = Run(PLANS[0], 20, {"pace": False}, small, move)
    run_virtually(run.together(3))
    assert sum(count > 1 for key, count in run.bucket.creates.items() if key.startswith("rounds")) > 2
    assert all(len(states) == 1 for states in run.seen.values())

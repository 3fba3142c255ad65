"""Random schedules of faults for virtual sites."""

from __future__ import annotations

import asyncio
import random

import lightning_dopt as dopt
from lightning_dopt import plans
from tests.support.virtual_sites import FaultyStore, Run, start, until_killed
from tests.support.virtual_store import run_virtually

PLANS = [plans.diloco(2, outer_momentum=0.5), plans.slow_link(4, overlap=1), plans.diloco(2, codec=dopt.Int8(8))]


def small():
    return start({"a": (8,), "b": (8,)})


def move(number, tensors, step):
    for tensor in tensors.values():
        tensor.mul_(0.9).add_(0.1 * (number + step % 3))


class Sleeps(FaultyStore):
    """Stops once, in the middle of any request, until the run has deleted all that this site knows."""

    after = 0

    async def _may_die(self):
        self.after -= 1
        if self.after == 0:
            self.asleep = asyncio.ensure_future(asyncio.sleep(150))
        if self.after <= 0:
            await asyncio.shield(self.asleep)


def schedule(seed):
    """Run three sites to the end, each started again whenever it dies; return the run."""
    draw = random.Random(seed)
    sleeper = seed % 4 == 0
    options = {"averaging": draw.choice(["all", "pieces"])}
    run = Run(draw.choice(PLANS), 52 if sleeper else 12, options, small, move, 8)

    async def restarted(k):
        await asyncio.sleep(draw.uniform(0, 3))
        while True:
            store = FaultyStore(run.bucket, draw.random(), *((0.01, 0.0005) if sleeper else ()))
            if sleeper and k == 0:
                store = Sleeps(run.bucket, draw.random(), 0.01)
                store.after = draw.randint(20, 120)
            if site := await until_killed(run.site(k, store, draw.uniform(0.5, 1.5)), store.died.wait()):
                return site

    async def story():
        return await asyncio.wait_for(asyncio.gather(*map(restarted, range(3))), 20_000)

    sites = run_virtually(story())
    assert all(site.head.reached == run.steps for site in sites), seed
    assert all(len(states) == 1 for states in run.seen.values()), f"seed {seed}: two histories"
    assert not any(site.history.reloads for site in sites), seed
    assert run.records[-1]["reached"] == run.steps, seed
    return run

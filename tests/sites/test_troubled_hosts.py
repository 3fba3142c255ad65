"""A full disk at the host, and a link that keeps failing, on the virtual clock."""

import asyncio

import pytest

from lightning_dopt import plans
from lightning_dopt_command.store.client import now
from lightning_dopt_command.store.failures import MEMORY, Interruptions
from tests.support.virtual_host import HostLink, counted_samples, have_one_model, hosted_run, train_at_host
from tests.support.virtual_store import run_virtually


@pytest.mark.slow
@pytest.mark.parametrize("refused", ["", "data/"], ids=["all writes", "large writes"])
def test_machines_train_through_a_full_disk_and_merge_their_work(refused):
    run = hosted_run(plans.slow_link(), 100)
    write = run.bucket.write
    times = []

    def write_if_room(key, data):
        if 20 < now() < 70 and key.startswith(refused):
            raise OSError("No space left on device")
        write(key, data)

    def train(*arguments):
        times.append(now())
        run.train(*arguments)

    async def story():
        return await asyncio.gather(*(run.site(k, HostLink(run.bucket), train=train) for k in range(2)))

    run.bucket.write = write_if_room
    sites = run_virtually(story())
    assert sum(30 < time < 70 for time in times) >= 2 * 39
    assert have_one_model(run, sites)
    assert len(sites[0].head.last_returns) == 2
    assert any("No space left" in line for line in run.warnings)


@pytest.mark.slow
@pytest.mark.parametrize(("down", "every", "seconds"), [(2, 6, 0.2), (3, 5, 0.5), (5, 12, 0.3)])
def test_a_link_that_keeps_failing_costs_at_most_a_tenth_of_the_steps(down, every, seconds):
    run = hosted_run(plans.slow_link(), int(300 / seconds), watches=False, train=lambda *_: None)
    outages = [(first, first + down) for first in range(3, 600, every)]
    host, _ = train_at_host(run, [seconds] * 2, [{}, {"latency": 0.04, "outages": outages}], samples=[1, 1])
    possible = host.ended_at / seconds
    assert min(counted_samples(run, "0"), counted_samples(run, "1")) >= 0.9 * possible


@pytest.mark.parametrize(("down", "every", "expected"), [(2, 6, 3), (2, 300, 0), (100, 200, 0)])
def test_only_short_and_frequent_interruptions_are_expected_again(down, every, expected):
    interruptions = Interruptions()
    for began in range(0, 5 * every, every):
        interruptions.add(began, began + 1)
        interruptions.add(began, began + down)
    assert interruptions.expected(5 * every) == expected
    assert interruptions.expected(5 * every + MEMORY) == 0

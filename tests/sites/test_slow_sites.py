"""A slow site offers ahead of the rounds, and its short changes are stretched; on the virtual clock."""

from __future__ import annotations

import asyncio
from statistics import median

import pytest
import torch

from lightning_dopt import plans
from lightning_dopt.sites import closing
from lightning_dopt_command.store import stopping
from lightning_dopt_command.store.client import now
from lightning_dopt_command.store.log import Offer
from tests.support.virtual_host import (
    HostLink,
    counted_samples,
    have_one_model,
    hosted_run,
    rungs_of,
    small,
    train_at_host,
)
from tests.support.virtual_store import run_virtually

NEAR, FAR = {}, {"latency": 0.04}


def climb(number, tensors, step):
    """Every step of every site makes the same change."""
    for tensor in tensors.values():
        tensor.add_(torch.eye(4), alpha=0.01)


def settled(run, name):
    """The counted offers of a site in the second half of a run, without its last rounds."""
    records = [record for record in run.records if run.steps / 2 < record["step"] < run.steps - 20]
    return [offer for record in records for offer in record["counted"] if offer["name"] == name]


@pytest.mark.slow
@pytest.mark.parametrize(("slower", "slow_site"), [(3, 1), (10, 1), (18, 1), (3, 0)])
def test_unequal_sites_process_nine_tenths_of_their_own_samples_in_short_rounds(slower, slow_site):
    run = hosted_run(plans.slow_link(), 300)
    seconds = [0.25, 0.25]
    seconds[slow_site] *= slower
    sites = train_at_host(run, seconds, [NEAR, FAR])
    assert have_one_model(run, sites)
    possible = sum(4 * sites[0].ended_at / each for each in seconds)
    assert counted_samples(run, "0") + counted_samples(run, "1") > 0.9 * possible
    assert counted_samples(run, str(slow_site)) > 0.7 * 4 * sites[0].ended_at / seconds[slow_site]
    assert set(rungs_of(run)[-60:]) == {(2, 4)}
    assert max(turn for turn, _ in rungs_of(run)) <= 8
    assert not [line for line in run.said if "stopped or cut off" in line]
    assert sum(f"give it 1/{slower} of its batch size" in line for line in run.said) == 1


@pytest.mark.slow
@pytest.mark.parametrize("slower", [3, 18])
def test_each_step_of_a_slow_site_is_sent_once_in_each_fragment(slower):
    run = hosted_run(plans.slow_link(), 300, train=climb)
    train_at_host(run, [0.25, 0.25 * slower], [NEAR, FAR])
    of_a_step = median(offer["norm"] / offer["steps"] for offer in settled(run, "0"))
    slow = settled(run, "1")
    assert [offer["norm"] / offer["steps"] for offer in slow] == pytest.approx([of_a_step] * len(slow), rel=0.1)
    assert sum(offer["steps"] for offer in slow) / 4 == pytest.approx(130 / slower, rel=0.15)


@pytest.mark.slow
def test_a_slow_site_does_not_shorten_the_outer_step():
    def distance_in_the_end(seconds):
        run, seen = hosted_run(plans.slow_link(), 300), {}

        def train(number, tensors, step):
            climb(number, tensors, step)
            if step in (200, 280):
                seen[step] = float(sum(tensor.sum() for tensor in run.sites[0].anchors().values()))

        train_at_host(run, seconds, [NEAR, FAR][: len(seconds)], train=[train, climb])
        return seen[280] - seen[200]

    assert distance_in_the_end([0.25, 0.5]) == pytest.approx(distance_in_the_end([0.25]), rel=0.01)


@pytest.mark.parametrize(
    ("steps", "norm", "factor"),
    [(4, 0.5, 2.0), (2, 2.5, 1.6), (1, 0.5, 3.0), (2, 5.0, 1.0), (8, 1.0, 1.0)],
    ids=["to the most steps", "to the length of that change", "at most threefold", "never shortened", "equal steps"],
)
def test_how_far_a_change_is_stretched(steps, norm, factor):
    fast = Offer("0-a", "fast", 8, steps=8, norm=4.0, weight=0.8)
    slow = Offer("1-b", "slow", 8, steps=steps, norm=norm, weight=0.2)
    assert [offer.stretch for offer in closing.stretched([fast, slow])] == [1.0, factor]


@pytest.mark.slow
def test_statistics_of_batch_norm_are_not_stretched():
    run = hosted_run(plans.slow_link(), 120)
    run.tensors = lambda: small() | {"buffer": torch.full((3,), 5.0)}
    run.__post_init__()

    def train(number, tensors, step):
        assert tensors["buffer"].tolist() == pytest.approx([5.0] * 3)
        climb(number, {name: tensor for name, tensor in tensors.items() if name != "buffer"}, step)

    train_at_host(run, [0.25, 1.0], [NEAR, FAR], train=[train, train])
    assert max(offer.get("stretch", 1.0) for offer in settled(run, "1")) > 2.0


@pytest.mark.slow
@pytest.mark.parametrize("slower", [3, 10])
def test_a_slow_site_with_several_pending_rounds_survives_an_outage(slower):
    run = hosted_run(plans.slow_link(), 600)
    sites = train_at_host(run, [0.25, 0.25 * slower], [NEAR, {"latency": 0.04, "outages": [(40, 80)]}])
    assert have_one_model(run, sites)
    assert run.busy[0] > 0.9 * sites[0].ended_at
    assert sum("reconnected at step" in line for line in run.said) == 1
    assert rungs_of(run)[-20] == (2, 4)


@pytest.mark.slow
def test_a_slow_site_behind_a_narrow_link_gets_rounds_that_count_it():
    def size(key, length):
        return 1e4 * length if key.startswith("data") else length

    run = hosted_run(plans.slow_link(), 2000)
    sites = train_at_host(run, [0.25, 1.0], [NEAR, {"rate": 4e5, "size": size}])
    assert have_one_model(run, sites)
    assert run.busy[0] > 0.85 * sites[0].ended_at
    assert all("1" in [offer["name"] for offer in record["counted"]] for record in run.records[-10:])


@pytest.mark.slow
def test_a_stop_ends_a_slow_site_with_the_same_model():
    run = hosted_run(plans.slow_link(), 600)

    async def story():
        sites = asyncio.gather(*(run.site(k, HostLink(run.bucket), seconds) for k, seconds in enumerate([0.25, 2.5])))
        await asyncio.sleep(41.0)
        await stopping.request(run.sites[0].client)
        return await sites, now()

    sites, ended = run_virtually(story())
    assert have_one_model(run, sites)
    assert ended < 50


@pytest.mark.slow
def test_the_slow_site_takes_all_steps_once_the_fast_one_has_ended():
    run = hosted_run(plans.slow_link(), 200)
    sites = train_at_host(run, [0.25, 2.5], [NEAR, FAR], steps=[120, 200])
    assert sites[1].head.reached == 200
    assert sites[1].skipped <= 120


@pytest.mark.slow
def test_a_site_that_is_far_too_slow_holds_nobody_up_and_is_told_so():
    run = hosted_run(plans.slow_link(), 600)
    sites = train_at_host(run, [0.05, 2.5], [NEAR, NEAR], starts=[0, 2])
    assert have_one_model(run, sites)
    assert run.busy[0] > 0.95 * sites[0].ended_at
    assert rungs_of(run)[-1] == (2, 4)
    assert sum("adds nothing; let it leave the run" in line for line in run.warnings) == 1

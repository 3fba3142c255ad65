"""Rounds that fit the link by themselves, on the virtual clock."""

from __future__ import annotations

import itertools

import pytest
import torch

from lightning_dopt import plans
from lightning_dopt.sites.layout import check_plan
from lightning_dopt.sync.ladder import RUNGS, IntervalTimes, Ladder, Rung
from lightning_dopt_command.store.client import now
from tests.support.fitted_links import plain_signs as plain_signs  # these sites know no optimizer, so none rotates
from tests.support.site_rounds import anchors_at, simulated
from tests.support.virtual_host import counted_samples, have_one_model, hosted_run, rungs_of, train_at_host
from tests.support.virtual_sites import Run
from tests.support.virtual_store import VirtualStore, run_virtually

NEAR, FAR = {}, {"latency": 0.1}


@pytest.mark.slow
@pytest.mark.parametrize("rung", [Rung(2, 4), Rung(2, 1), Rung(3, 4, early=True), Rung(5, 1)], ids=str)
def test_on_each_rung_two_sites_equal_two_fixed_ranks(rung, monkeypatch):
    monkeypatch.setattr(Ladder, "rung", rung)
    steps = 12 * rung.interval
    run = Run(plans.slow_link(), steps)
    kept = anchors_at(run, steps - 1)
    run_virtually(run.together(2))
    assert set(rungs_of(run)) == {(rung.interval, rung.bits)}
    torch.testing.assert_close(kept, simulated(run.plan, 2, steps - 1), rtol=0, atol=1e-6)


@pytest.mark.slow
def test_on_a_fast_link_the_rounds_stay_short():
    run = Run(plans.slow_link(), 40)
    run_virtually(run.together(2))
    assert set(rungs_of(run)) == {(2, 4)}


@pytest.mark.parametrize("rung", RUNGS, ids=str)
def test_sites_accept_every_setting_that_slow_link_prints(rung):
    check_plan(plans.slow_link(**rung.options))


@pytest.mark.slow
@pytest.mark.parametrize("rung", [RUNGS[0], RUNGS[1], RUNGS[2]], ids=str)
def test_a_printed_setting_equals_its_simulation(rung):
    plan, steps = plans.slow_link(**rung.options), 12 * rung.interval
    run = Run(plan, steps)
    kept = anchors_at(run, steps - 1)
    run_virtually(run.together(2))
    torch.testing.assert_close(kept, simulated(plan, 2, steps - 1), rtol=0, atol=0)


@pytest.mark.slow
def test_short_steps_do_not_wait_for_a_host_that_is_far_away():
    run = hosted_run(plans.slow_link(), 400)
    sites = train_at_host(run, [0.05, 0.05], [NEAR, FAR])
    assert have_one_model(run, sites)
    assert sites[0].ended_at < 1.15 * 400 * 0.05
    assert 2 < rungs_of(run)[-1][0] <= 8
    assert counted_samples(run, "1") > 0.8 * 4 * 400


@pytest.mark.slow
def test_rounds_grow_at_a_bucket_too():
    run = Run(plans.slow_link(), 300)
    stores = [VirtualStore(run.bucket, latency=0.1) for _ in range(2)]
    sites = run_virtually(run.together(2, store=stores, seconds=[0.25, 0.25]))
    assert have_one_model(run, sites)
    assert min(run.busy.values()) > 0.8 * sites[0].ended_at


@pytest.mark.slow
def test_a_narrow_link_gets_long_rounds():
    def size(key, length):
        return 1e4 * length if key.startswith("data") else length

    run = hosted_run(plans.slow_link(), 400)
    sites = train_at_host(run, [0.25, 0.25], [NEAR, {"rate": 4e5, "size": size}])
    assert have_one_model(run, sites)
    turn, _ = rungs_of(run)[-1]
    assert turn > 8
    assert run.busy[0] > 0.85 * sites[0].ended_at


@pytest.mark.slow
def test_stalls_of_some_transfers_are_not_taken_for_a_narrow_link():
    transfers = itertools.count()

    def size(key, length):
        return 3e6 if key.startswith("data") and next(transfers) % 6 >= 2 and now() > 5 else length

    run = hosted_run(plans.slow_link(), 200)
    train_at_host(run, [0.25, 0.25], [NEAR, {"rate": 4e6, "size": size}])
    assert {bits for _, bits in rungs_of(run)} == {4}


@pytest.mark.slow
def test_weights_follow_the_samples():
    run = hosted_run(plans.slow_link(), 60)
    train_at_host(run, [1.0, 1.0], [NEAR, NEAR], samples=[12, 4])
    weights = {offer["name"]: offer["weight"] for offer in run.records[-8]["counted"]}
    assert weights == pytest.approx({"0": 0.75, "1": 0.25})


@pytest.mark.slow
def test_weights_of_16_bits_get_longer_rounds_instead_of_signs(monkeypatch):
    monkeypatch.setattr("lightning_dopt.sites.fitting.IntervalTimes", lambda *_: IntervalTimes(1.0, 1.0, 0.0))
    last = {}
    for sparse_changes in (False, True):
        run = Run(plans.slow_link(), 60)
        run.layout.sparse_changes = sparse_changes
        run_virtually(run.together(2, store=[VirtualStore(run.bucket, latency=0.001) for _ in range(2)]))
        last[sparse_changes] = rungs_of(run)[-1]
    assert last == {False: (2, 1), True: (5, 4)}

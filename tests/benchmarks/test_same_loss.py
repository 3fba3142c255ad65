"""The benchmark of the time to the same loss: its clock, its shortcut for linear methods, and its stored tables."""

from __future__ import annotations

from dataclasses import replace

import pytest

from benchmarks import tables
from benchmarks.same_loss import report
from benchmarks.same_loss.clock import step_time
from benchmarks.same_loss.jobs import JOBS
from benchmarks.same_loss.methods import DDP
from benchmarks.same_loss.runs import Setting, train
from lightning_dopt import Plan, plans

pytestmark = pytest.mark.slow
SHAPES = {"weight": (64, 64)}


def test_the_clock_against_closed_forms() -> None:
    """A ring of four sends 1.5 models. The first of eight buckets leaves after 5/12 of a pass, and the last one at its end."""
    assert step_time(DDP, SHAPES, 4) == pytest.approx(5 / 12 + 1.5 * 4)
    assert step_time(DDP, SHAPES, 4, accumulated=3) == pytest.approx(2 + 5 / 12 + 1.5 * 4)
    assert step_time(DDP, SHAPES, 0.25) == pytest.approx(1 + 1.5 * 0.25 / 8)
    assert [step_time(plans.gossip(order="awc"), SHAPES, link) for link in (0.5, 4)] == pytest.approx([1, 4])


@pytest.mark.parametrize("plan", [DDP, plans.powersgd(2, dense_steps=2)], ids=["ddp", "powersgd"])
def test_two_ranks_stand_for_four_under_a_linear_method(plan: Plan) -> None:
    job = replace(JOBS["recommender"], validate_every=6)
    (_, four), (_, two) = (train(job, Setting("it", plan, is_linear=each), 0.2, 1, 12) for each in (False, True))
    assert two == pytest.approx(four, abs=2e-4)
    assert abs(four[1] - four[0]) > 0.01


def test_the_stored_tables_follow_from_the_stored_steps() -> None:
    """If this fails, run the benchmark: it trains only what is new."""
    pytest.importorskip("transformers")
    assert report.times() == tables.table("same_loss_tables/times")
    assert report.steps() == tables.table("same_loss_tables/steps")

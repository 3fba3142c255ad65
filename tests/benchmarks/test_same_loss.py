"""The benchmark of the time to the same loss: its clock, its shortcut for linear methods, and its stored tables."""

from __future__ import annotations

from dataclasses import replace

import pytest

from benchmarks import tables
from benchmarks.same_loss import cells, report
from benchmarks.same_loss.clock import Place, step_time
from benchmarks.same_loss.jobs import JOBS
from benchmarks.same_loss.methods import DDP, powersgd
from benchmarks.same_loss.runs import Setting, train
from lightning_dopt import Plan, plans

pytestmark = pytest.mark.slow
SHAPES = {"weight": (64, 64)}
GOSSIP = plans.gossip(order="awc")


def test_the_clock_against_closed_forms() -> None:
    """A ring of four sends 1.5 models. The first of eight buckets leaves after 5/12 of a pass, and the last one at its end."""
    assert step_time(DDP, SHAPES, Place(4)) == pytest.approx(5 / 12 + 1.5 * 4)
    assert step_time(DDP, SHAPES, Place(4), accumulated=3) == pytest.approx(2 + 5 / 12 + 1.5 * 4)
    assert step_time(DDP, SHAPES, Place(0.25)) == pytest.approx(1 + 1.5 * 0.25 / 8)
    assert [step_time(GOSSIP, SHAPES, Place(link)) for link in (0.5, 4)] == pytest.approx([1, 4])


def test_a_sum_on_sixteen_machines_takes_four_round_trips_and_a_neighbor_one() -> None:
    hook = powersgd(2, 1).setting.plan
    found = [step_time(plan, SHAPES, Place(1e-6, round_trip=3), machines=16) for plan in (DDP, hook, GOSSIP)]
    assert found == pytest.approx([1 + 4 * 3, 1 + 2 * 4 * 3, 3], rel=1e-4)


def test_the_search_of_the_hook_leaves_its_first_ranks_and_tries_accumulation() -> None:
    def falling(job, setting):
        rank = int(setting.method.split()[-1]) if setting.method != "ddp" else 8
        return {"steps": [(8 / min(rank, 8)) ** 3 / setting.accumulated]}

    pytest.importorskip("transformers")
    names = [each.option.setting.name for each in cells.tried("llama", Place(64), "powersgd", falling)]
    assert names[0] == "powersgd 8, 3 passes"
    assert {"powersgd 4", "powersgd 16", "powersgd 16, 3 passes"} < set(names)
    assert "powersgd 4, 3 passes" not in names


@pytest.mark.parametrize("plan", [DDP, plans.powersgd(2, dense_steps=2)], ids=["ddp", "powersgd"])
def test_two_ranks_stand_for_four_under_a_linear_method(plan: Plan) -> None:
    job = replace(JOBS["recommender"], validate_every=6)
    (_, four), (_, two) = (train(job, Setting("it", plan, is_linear=each), 0.2, 1, 12) for each in (False, True))
    assert two == pytest.approx(four, abs=2e-4)
    assert abs(four[1] - four[0]) > 0.01


def test_the_stored_tables_follow_from_the_stored_steps() -> None:
    """If this fails, run the benchmark: it trains only what is new."""
    pytest.importorskip("transformers")
    for name, table in report.all_tables().items():
        assert table == tables.table(f"same_loss_tables/{name}")

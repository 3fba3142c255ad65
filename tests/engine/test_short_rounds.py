"""Rounds of 4 steps are taken where they save time, and a fit names its rounds once."""

import copy

import pytest
import torch

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.comm import lockstep
from lightning_dopt.engine.forecast import forecast
from lightning_dopt.engine.lane_runner import LaneRunner
from lightning_dopt.outer import BoundedNesterov
from lightning_dopt.strategies.base import method_notices
from lightning_dopt.sync.ladder import RUNGS, IntervalTimes, Ladder
from lightning_dopt.sync.short_rounds import SHORT, ShortRounds
from tests.support.fitted_links import SHAPES, SLOW, STEP, simulation

NEAR = dopt.Link(mbit=100)
QUIET = IntervalTimes(0.001, 0.1, 0.0)


def choices(samples):
    ladder = Ladder()
    short = ShortRounds()
    for times in samples:
        ladder.observe(times)
        short.observe(ladder, hops=1)
        yield short.is_on


def rung_of(run):
    (rung,) = {engine.fitter.rung for engine in run.engines}
    return rung


@pytest.mark.parametrize(
    ("times", "wins"),
    [
        (QUIET, True),
        (QUIET._replace(encoding=0.01), True),
        (QUIET._replace(encoding=0.03), False),
        (QUIET._replace(travel=0.026), True),
        (QUIET._replace(travel=0.03), False),
        (IntervalTimes(0.0005, 0.0005, 0.001), False),
    ],
)
def test_they_are_taken_where_they_cost_less_than_they_save(times, wins):
    seen = list(choices([times] * 500))
    assert seen == sorted(seen)
    assert seen[-1] == wins


def test_times_between_the_two_thresholds_change_nothing():
    between = [QUIET._replace(travel=0.0275)] * 5000
    assert not any(choices(between))
    assert all(list(choices([QUIET] * 50 + between))[49:])


def test_one_late_message_does_not_end_them():
    assert all(list(choices([QUIET] * 50 + [QUIET._replace(travel=5.0)] + [QUIET] * 10))[49:])


@pytest.mark.parametrize(
    "options", [{"n": 2}, {"n": 4, "within": 2}, {"n": 4, "outer": BoundedNesterov(roles={"*": "table"})}]
)
def test_few_replicas_and_recommenders_never_take_them(options):
    assert simulation(NEAR, **options).engines[0].fitter.short is None


@pytest.mark.slow
def test_ranks_take_them_as_forecast_and_leave_them_when_the_link_falls():
    run = simulation(NEAR, 4).run(44)
    assert rung_of(run) == SHORT == forecast(plans.slow_link(), 4, SHAPES, 44, NEAR, STEP, short_rounds=True).rung
    assert forecast(plans.slow_link(), 4, SHAPES, 44, NEAR, STEP).rung == RUNGS[0]
    before = [runner.rounds for runner in run.engines[0].runners]
    assert [runner.rounds - 2 for runner in run.run(8).engines[0].runners] == before
    for world in run.worlds:
        world.clock.link = SLOW
    assert rung_of(run.run(8)).bits == 1


@pytest.mark.slow
@pytest.mark.parametrize(("steps", "is_earlier"), [(21, False), (41, False), (5, True)])
def test_a_resumed_run_continues_exactly_also_if_its_state_has_no_short_rounds(steps, is_earlier):
    first = simulation(NEAR, 4).run(steps)
    lockstep([engine.wait_pending() for engine in first.engines])
    resumed = simulation(NEAR, 4)
    for rank, engine in enumerate(first.engines):
        state = copy.deepcopy(engine.state_dict())
        if is_earlier:
            del state["fitter"]["short"]
        for name, parameter in resumed.replicas[rank].items():
            parameter.data.copy_(first.replicas[rank][name])
        resumed.engines[rank].load_state_dict(state)
    for run in (first, resumed):
        assert rung_of(run.run(48 - steps)) == SHORT
    assert all(torch.equal(first.stacked(name), resumed.stacked(name)) for name in SHAPES)


@pytest.mark.slow
def test_rounds_that_a_slow_device_leaves_late_are_not_said_to_fit(monkeypatch):
    apply = LaneRunner.apply

    def slowly(lane, step):
        lane.channel.world.clock.now += 0.035
        yield from apply(lane, step)

    lines = []
    monkeypatch.setattr(LaneRunner, "apply", slowly)
    monkeypatch.setattr(method_notices, "rank_zero_info", lines.append)
    run = simulation(NEAR)
    notices = method_notices.MethodNotices()
    for step in range(120):
        notices.after_syncs(run.run(1).engines[0])
        assert step > 40 or rung_of(run) == RUNGS[0]
    notices.finish(run.engines[0])
    (line,) = lines
    assert "rounds of 16 steps" in line

"""The ladder answers latency with steps and not with fewer bits, and ``pooled`` keeps its updates."""

import pytest

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.engine.forecast import forecast
from lightning_dopt.strategies.base.outer_momentum import few_rounds
from lightning_dopt.sync.ladder import RUNGS, IntervalTimes, Ladder, Rung
from tests.support.fitted_links import SHAPES, STEP, simulation

FAR = dopt.Link(mbit=100, ms=500)
"""A round trip takes five steps."""


def test_a_message_keeps_its_bits_and_gets_the_steps_of_its_round_trip():
    run = simulation(FAR).run(6)
    waited = run.worlds[0].clock.stall_s
    assert run.run(24).engines[0].fitter.rung == Rung(6, 4)
    assert run.worlds[0].clock.stall_s == waited
    assert forecast(plans.slow_link(), 2, SHAPES, 30, FAR, STEP).rung == Rung(6, 4)


def test_a_wait_for_flags_counts_as_the_travel_of_their_message():
    fitter = simulation().engines[0].fitter
    fitter._step_seconds = 1.0
    found = []
    for label, waited in [("stop", 0.0), ("stop", 0.5), ("consensus", 9.0)]:
        fitter._travel.modelled = 0.1
        fitter.world.ledger.stalled(label, waited)
        found.append(fitter._travel_seconds())
    assert found == [0.1, 2.5, 0.1]


def settled(times, pools, index=0):
    ladder = Ladder(index)
    for _ in range(100):
        ladder.observe(times, keep_zeros=True, pools=pools)
    return ladder.rung.interval


@pytest.mark.parametrize(
    ("times", "usual", "pooled"),
    [
        (IntervalTimes(travel=0.001, step=1.0, encoding=0.5), 4, 2),
        (IntervalTimes(travel=0.55, step=1.0, encoding=0.0), 3, 2),
        (IntervalTimes(travel=1.75, step=1.0, encoding=0.0), 8, 8),
    ],
)
def test_pooled_takes_longer_rounds_only_where_they_pay(times, usual, pooled):
    assert (settled(times, False), settled(times, True)) == (usual, pooled)


def test_pooled_returns_to_short_rounds_on_a_slow_device():
    assert settled(IntervalTimes(0.001, 1.0, 0.5), True, RUNGS.index(Rung(8, 4))) == 2


def test_a_short_run_of_pooled_is_told_its_updates():
    assert "only 12 updates" in few_rounds(plans.pooled(), 100)
    assert "only 8 updates" in few_rounds(plans.pooled(32), 256)
    assert few_rounds(plans.pooled(), 256) is None

"""The comparison of the planner with fixed methods: its arithmetic, and whether the stored choices are the planner's."""

from __future__ import annotations

import math

import pytest

from benchmarks.strategies.planned import choice as planned
from benchmarks.strategies.planned.runs import CLOCK, VALIDATE_EVERY, parsed
from benchmarks.tables import stored
from lightning_dopt import Link
from lightning_dopt.engine.forecast import forecast
from lightning_dopt.strategies.planned.planner.cost import plan_of


def test_time_to_the_goal():
    runs = {"ddp": {"losses": [[8, 3.0], [16, 2.0]]}, "worse": {"losses": [[8, 3.0], [16, 2.9]]}}
    found = {"steps": 16, "runs": runs, "links": {"20": {"clock": {"ddp": [18.0, 26.0], "worse": [1.0, 2.0]}}}}
    assert planned.steps_to(found, "ddp", 0.25) == 12
    assert planned.seconds_to(found, "ddp", 20, 0.25) == 22
    assert planned.seconds_to(found, "worse", 20, 0.25) == math.inf


@pytest.mark.slow
@pytest.mark.parametrize("recipe", stored("planned"))
def test_the_stored_choices_are_those_of_the_planner(recipe):
    """If this fails, run the benchmark: it trains only what is new."""
    found = stored("planned")[recipe]
    for mbit in planned.LINKS:
        assert planned.chosen(found, mbit) == found["links"][str(mbit)]["choice"]


@pytest.mark.parametrize(("call", "evaluate"), [("compressed_ddp()", "consensus"), (planned.SLOW_LINK, "auto")])
def test_forecasts_give_the_link_clock_of_the_trainings(call, evaluate):
    found = stored("planned")["llm"]
    link, step = Link(CLOCK["mbit"]), CLOCK["step_seconds"]
    plan = plan_of(*parsed(call))
    told = forecast(
        plan, 2, found["shapes"], found["steps"], link, step, validate_every=VALIDATE_EVERY, evaluate=evaluate
    )
    assert told.total_seconds == pytest.approx(found["runs"][call]["clock"], rel=0.04)
    assert told.total_bytes == found["runs"][call]["bytes"]

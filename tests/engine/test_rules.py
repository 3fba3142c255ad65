"""One record holds the rules that a run began with."""

from dataclasses import replace
from unittest import mock

import pytest
from lightning_dopt._earlier.rules import Rules

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.topology import Hierarchical
from tests.support.fitted_links import backward, sgd, start

pytestmark = pytest.mark.filterwarnings("ignore:the resumed run")
PLANS = {
    "slow_link": plans.slow_link(),
    "gossip": plans.gossip(Hierarchical(2, dopt.Ring())),
    "compressed_ddp": plans.compressed_ddp().across_machines(2),
}
LATER_KEYS = {"began", "first_edition", "scales_tables", "sparse_in_two_levels", "gradients_in_shares"}


def engine_of(name):
    return dopt.Simulation(PLANS[name], 4, start, backward, sgd).engines[0]


def builds(engine, load, state):
    with mock.patch.object(engine, "_assemble", wraps=engine._assemble) as assemble:
        load(state)
    return assemble.call_count


@pytest.mark.parametrize("name", PLANS)
def test_a_new_run_resumes_without_another_engine(name):
    engine = engine_of(name)
    assert builds(engine, engine.load_state_dict, engine_of(name).state_dict()) == 0
    assert builds(engine, engine.load_schedules, engine_of(name).schedules()) == 0
    assert engine.rules.began == Rules().began


@pytest.mark.parametrize(
    ("name", "rule"),
    [("slow_link", "first_edition"), ("gossip", "sparse_in_two_levels"), ("compressed_ddp", "gradients_in_shares")],
)
def test_an_earlier_run_builds_its_engine_once_and_stores_its_rules_again(name, rule):
    engine = engine_of(name)
    state = {key: value for key, value in engine.state_dict().items() if key not in LATER_KEYS}
    assert builds(engine, engine._follow, state) == 1
    earlier = Rules(began=4, scales_tables=False, selects_buffers=False)
    assert engine.rules == replace(earlier, **{rule: not getattr(earlier, rule)})

    resumed = engine_of(name)
    resumed.load_state_dict(engine.state_dict())
    assert resumed.rules == engine.rules

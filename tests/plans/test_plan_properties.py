"""Generated plans as text, as pickles and as the data in checkpoints, and back."""

import json
import pickle

import pytest
from hypothesis import given

from lightning_dopt._utils.identity import difference, identity, parsed
from tests.support.generated_plans import plans
from tests.support.plan_names import NAMES
from tests.support.properties import examples

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")


@pytest.mark.slow
@examples(100)
@given(plan=plans)
def test_a_plan_comes_back_from_its_text_its_pickle_and_its_identity(plan):
    for again in (eval(repr(plan), dict(NAMES)), pickle.loads(pickle.dumps(plan))):
        assert (again, hash(again), identity(again)) == (plan, hash(plan), identity(plan))
    assert difference(json.loads(json.dumps(identity(plan))), plan, "plan") is None
    assert difference(parsed(repr(plan)), plan, "plan") is None


@pytest.mark.slow
@examples(60)
@given(plan=plans, other=plans)
def test_stored_plans_differ_exactly_if_the_plans_do(plan, other):
    for stored in (identity(other), parsed(repr(other))):
        assert (difference(stored, plan, "plan") is None) == (other == plan)

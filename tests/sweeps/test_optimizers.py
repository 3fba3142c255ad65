"""A fifth of the optimizers under ``gossip``. ``make newest`` takes all, since new releases of their libraries add more."""

import pytest

from tests.support.full import strided
from tests.sweeps import lists
from tests.sweeps.harness import WORKS, Trial

pytest.importorskip("transformers")
CASES = lists.cases("optimizers")
ALWAYS = ("torch AdamW", "torch Adafactor", "transformers Adafactor", "timm madgrad", "timm rmsproptf")
NAMES = [name for name in CASES if name in ALWAYS or name in strided(list(CASES), 5)]


@pytest.mark.slow
@pytest.mark.parametrize("name", [pytest.param(name, marks=[pytest.mark.smoke] * (name in ALWAYS)) for name in NAMES])
def test_weights_and_states_equal_those_of_gossip_by_hand(name):
    assert Trial(CASES[name]).verdict("gossip") == (WORKS, "")


@pytest.mark.slow
@pytest.mark.parametrize("method", ["slow_link", "adaptive_ddp", "fast_gossip"])
@pytest.mark.parametrize("name", ["timm lookahead_adamw", "timm lookahead_sgd"])
def test_wrappers_reach_the_loss_of_ddp(name, method):
    assert lists.trial("optimizers", name).verdict(method) == (WORKS, "")

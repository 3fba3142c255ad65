"""Every optimizer under ``gossip``. Each is a test of its own, since new releases of their libraries add more."""

import pytest

from tests.sweeps import lists
from tests.sweeps.harness import WORKS, Trial

pytest.importorskip("transformers")
CASES = lists.cases("optimizers")
ALWAYS = ("torch AdamW", "torch Adafactor", "transformers Adafactor", "timm madgrad", "timm rmsproptf")


@pytest.mark.slow
@pytest.mark.parametrize("name", [pytest.param(name, marks=[pytest.mark.smoke] * (name in ALWAYS)) for name in CASES])
def test_weights_and_states_equal_those_of_gossip_by_hand(name):
    assert Trial(CASES[name]).verdict("gossip") == (WORKS, "")

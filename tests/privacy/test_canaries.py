"""The logged epsilon against an attack, which must succeed when the protection is taken out."""

from __future__ import annotations

import pytest

from benchmarks.privacy.canaries import audit
from tests.support.trainer_tools import quiet

quiet()


@pytest.mark.slow
@pytest.mark.parametrize("without", [None, "secret", "noise"])
def test_the_measured_lower_bound_stays_below_epsilon_unless_protection_is_taken_out(without: str | None) -> None:
    found = audit(without, samples=4000, batch=128, steps=150, noise=1.3, risk=1e-3)
    assert 0.5 < found.logged < 1.0
    assert (found.lower_bound > found.logged) == (without is not None), found

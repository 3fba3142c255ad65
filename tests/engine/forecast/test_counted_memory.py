"""The forecast of memory against the counted peak of tensors in a run of four processes."""

from __future__ import annotations

import pytest

from benchmarks.engine.scale import forecasts
from tests.support.full import FULL

METHODS = dict(forecasts.methods())
# a rule that swaps by itself, a correction, a memory that completes messages, a rule on coefficients, an outer step
SOME = ("relay_sgd", "qg_dsgdm", "moniqua", "demo", "slow_link")


def _peak(world, name):
    return forecasts.peak(METHODS[name], world)


@pytest.mark.parametrize("name", METHODS if FULL else SOME)
def test_the_forecast_is_near_the_counted_peak(ranks, name):
    counted = max(ranks(_peak, 4, name, timeout=300))
    assert forecasts.forecast_of(METHODS[name]) == pytest.approx(counted, rel=0.1, abs=0.15)  # or about one tile

"""The stored runs of many machines, and the forecast beside them."""

import statistics

import pytest

from benchmarks.hosted import machines
from benchmarks.support import whole_runs


@pytest.fixture
def stored_only(monkeypatch):
    """A missing run would take minutes."""
    for method in ("hosted", "ddp"):
        monkeypatch.setattr(machines, method, None)
    assert whole_runs.read(machines.RESULTS)


def test_more_machines_reach_a_loss_sooner_and_the_forecast_is_within_a_fifth(stored_only):
    measured = [statistics.mean(machines.sooner("hosted", count, batches=[1])) for count in machines.MACHINES]
    assert measured == sorted(measured)
    assert [machines.forecast(count).speedup for count in machines.MACHINES] == pytest.approx(measured, rel=0.2)

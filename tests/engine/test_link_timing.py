"""The times from which the ladder chooses a rung."""

from __future__ import annotations

from types import SimpleNamespace
from unittest import mock

from tests.support.fitted_links import FAST, simulation


def test_work_that_a_device_has_queued_counts_as_computing():
    fitter = simulation(FAST).engines[0].fitter
    world = SimpleNamespace(clock=None, now=1.0, ledger=SimpleNamespace(stall_s=0.25))
    fitter.world, fitter._clock = world, SimpleNamespace(wait=lambda: setattr(world, "now", 3.0))
    assert fitter._busy_seconds() == 2.75


def test_closing_waits_for_the_threads_that_time_messages():
    fitter, trip = simulation(FAST).engines[0].fitter, mock.Mock(**{"end.return_value": 0.0})
    fitter.world.travel._trips.append(trip)
    fitter.close()
    assert (trip.end.call_count, fitter.world.travel) == (1, None)

"""Settings of property-based tests: the same examples in every run, and twenty times as many with ``FULL=1``."""

from __future__ import annotations

from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from tests.support.full import FULL

# Hypothesis also draws the constants of all imported source files, so examples would depend on which tests ran before.
providers._get_local_constants = providers.Constants


def examples(count: int) -> settings:
    """Return the decorator of a test with so many examples; nothing in it depends on the clock."""
    return settings(
        max_examples=count * (20 if FULL else 1),
        derandomize=True,
        database=None,
        deadline=None,
        suppress_health_check=[HealthCheck.too_slow],
    )

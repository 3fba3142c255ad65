"""The time of a step on a link, from the package's forecast. The unit of time is one pass, and encoding takes none."""

from __future__ import annotations

import math

import lightning_dopt as dopt
from benchmarks.same_loss.jobs import MACHINES
from lightning_dopt.engine.forecast import Shapes, forecast
from lightning_dopt.strategies.planned.planner.evidence import BACKWARD

LINKS = (0.25, 1, 4, 16)
"""The passes that one model in float32 takes on the link."""
BUCKETS = 8
"""Gradients travel in so many equal parts, as those of a large model do."""
_STEPS = 16
"""A multiple of the length of all rounds."""


def link_of(shapes: Shapes, seconds: float) -> dopt.Link:
    """Return the link on which a model takes so long."""
    return dopt.Link(mbit=32e-6 * sum(map(math.prod, shapes.values())) / seconds)


def step_time(plan: dopt.Plan, shapes: Shapes, link: float, accumulated: int = 1) -> float:
    """Return the time of an optimizer step in a long run, without its start and end."""
    speed = link_of(shapes, link)
    short, long = (forecast(plan, MACHINES, shapes, steps, speed, accumulated) for steps in (_STEPS, 2 * _STEPS))
    waiting = (long.seconds - short.seconds) / _STEPS - accumulated
    if all(sync.what.slot == "gradients" for sync in plan):
        # The forecast sends gradients after the backward pass, which only the last bucket has to wait for.
        waiting = max(waiting - BACKWARD * (1 - 1 / BUCKETS), waiting / BUCKETS)
    return accumulated + waiting

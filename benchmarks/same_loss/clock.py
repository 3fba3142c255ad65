"""The time of a step on a link, from the package's forecast. The unit of time is one pass, and encoding takes none."""

from __future__ import annotations

import math
from dataclasses import dataclass

import lightning_dopt as dopt
from benchmarks.same_loss.jobs import MACHINES
from lightning_dopt.compress import Phases
from lightning_dopt.compress.memory import as_compressor
from lightning_dopt.engine.forecast import Shapes, forecast

BACKWARD = 2 / 3
"""Share of the backward pass in a step: it has twice the operations of the forward pass."""
BUCKETS = 8
"""Gradients travel in so many equal parts, as those of a large model do."""
_STEPS = 16
"""A multiple of the length of all rounds."""


@dataclass(frozen=True)
class Place:
    """The network between the machines, in passes.

    Attributes:
        link: The time that one model in float32 takes on it.
        round_trip: The time until an empty message is answered.
    """

    link: float
    round_trip: float = 0.0


def link_of(shapes: Shapes, seconds: float, round_trip: float = 0.0) -> dopt.Link:
    """Return the link on which a model takes so long."""
    return dopt.Link(mbit=32e-6 * sum(map(math.prod, shapes.values())) / seconds, ms=500 * round_trip)


def step_time(plan: dopt.Plan, shapes: Shapes, place: Place, accumulated: int = 1, machines: int = MACHINES) -> float:
    """Return the time of an optimizer step in a long run, without its start and end."""
    if any(sync.what.slot != "gradients" for sync in plan):
        return _forecast_step(plan, shapes, place, accumulated, machines)
    waiting = _forecast_step(plan, shapes, Place(place.link), accumulated, machines) - accumulated
    # The forecast sends gradients after the backward pass, which only the last bucket has to wait for.
    waiting = max(waiting - BACKWARD * (1 - 1 / BUCKETS), waiting / BUCKETS)
    # A sum goes up and down a tree, as NCCL's small ones do. Gloo's ring takes far longer.
    codec, _ = as_compressor(plan.syncs[0].codec)
    sums = codec.last.sums_per_message if isinstance(codec, Phases) else codec.sums_per_message
    latency = sums * math.log2(machines) * place.round_trip
    return accumulated + waiting + latency


def _forecast_step(plan: dopt.Plan, shapes: Shapes, place: Place, accumulated: int, machines: int) -> float:
    link = link_of(shapes, place.link, place.round_trip)
    start, whole = (
        forecast(plan, machines, shapes, steps, link, accumulated).seconds for steps in (_STEPS, 2 * _STEPS)
    )
    return (whole - start) / _STEPS

"""The time of a step on a link, from the package's forecast. The unit of time is one pass, and encoding takes none."""

from __future__ import annotations

import math
import random
from dataclasses import dataclass
from statistics import fmean
from unittest import mock

import lightning_dopt as dopt
from benchmarks.same_loss.jobs import MACHINES
from lightning_dopt.compress import Phases
from lightning_dopt.compress.memory import as_compressor
from lightning_dopt.engine.forecast import Shapes, forecast
from lightning_dopt.engine.forecast.world import AllRanks
from lightning_dopt.strategies.planned.planner.evidence import BACKWARD

BUCKETS = 8
"""Gradients travel in so many equal parts, as those of a large model do."""
PAUSE = 18
"""The passes for which a machine stalls. pytorch.org/blog/straggler-mitigation has a second in steps of 55 ms."""
_STEPS, _PAUSED_STEPS = 16, 12_800
"""Multiples of the length of all rounds. With a tenth of the second, other draws of the pauses move a ratio by 3 %."""


@dataclass(frozen=True)
class Place:
    """The network between the machines, in passes.

    Attributes:
        link: The time that one model in float32 takes on it.
        round_trip: The time until an empty message is answered.
        pauses: The share of a machine's passes in which it stalls.
        paused_steps: The steps over which their mean cost is taken. A shorter run has the first pauses of a longer one.
    """

    link: float
    round_trip: float = 0.0
    pauses: float = 0.0
    paused_steps: int = _PAUSED_STEPS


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
    return fmean(map(max, computing_times(place, accumulated, machines))) + waiting + latency


def computing_times(place: Place, accumulated: int, machines: int) -> list[list[float]]:
    """Return the time for which each machine computes or stalls, in each step."""
    draws = random.Random(0)

    def one_step() -> float:
        return sum(1.0 + PAUSE * (draws.random() < place.pauses) for _ in range(accumulated))

    return [[one_step() for _ in range(machines)] for _ in range(place.paused_steps if place.pauses else _STEPS)]


def _forecast_step(plan: dopt.Plan, shapes: Shapes, place: Place, accumulated: int, machines: int) -> float:
    link = link_of(shapes, place.link, place.round_trip)
    computing = computing_times(place, accumulated, machines)
    compute = AllRanks.compute

    def seconds(steps: list[list[float]]) -> float:
        # A forecast takes one time for all steps.
        times = iter(steps)
        with mock.patch.object(AllRanks, "compute", lambda world, _: compute(world, next(times))):
            return forecast(plan, machines, shapes, len(steps), link, accumulated).seconds

    start = computing[:_STEPS]
    return (seconds(start + computing) - seconds(start)) / len(computing)

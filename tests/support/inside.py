"""Reads what an engine keeps inside: the one place in the tests that knows how engine, syncs, lanes and channels are nested."""

from __future__ import annotations

from torch import Tensor

from lightning_dopt.engine import Engine
from lightning_dopt.engine.lane_runner import LaneRunner


def first_lane(engine: Engine, sync: int = 0) -> LaneRunner:
    """The first lane of a sync that does not send gradients, by its place among them."""
    return engine.runners[sync].lanes[0]


def gradient_lanes(engine: Engine) -> list[LaneRunner]:
    """The lanes (buckets) of the gradient syncs of the first optimizer."""
    return [lane for gradient in engine.gradients[0] for lane in gradient.runner.lanes]


def gradient_memory(engine: Engine) -> dict[str, Tensor]:
    """What the memory of a gradient sync holds for its first bucket, such as ``"residual"``."""
    return gradient_lanes(engine)[0].channel.state.memory


def anchor_of(engine: Engine, sync: int = 0) -> Tensor:
    """The anchor of the first lane of a sync."""
    found = first_lane(engine, sync).anchor
    assert found is not None
    return found

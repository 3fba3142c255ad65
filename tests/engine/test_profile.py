"""The phases of a round in a profile of ``torch.profiler``."""

from __future__ import annotations

from collections import Counter
from itertools import pairwise

import pytest
import torch
from torch.profiler import ProfilerActivity, profile

import lightning_dopt as dopt
from tests.support.trainer_tools import Regressor, flat, mlp, on_ranks, regression, trainer

ROUNDS = 3


def fit() -> torch.Tensor:
    module = Regressor(mlp)
    strategy = dopt.SlowLinkStrategy(sync_every=4, fragments=1, overlap=1)
    trainer(strategy, max_steps=4 * ROUNDS + 1).fit(module, regression(128))
    return flat(module)


def profiled(rank: int):
    with profile(activities=[ProfilerActivity.CPU]) as profiler:
        weights = fit()
    events = sorted(profiler.events(), key=lambda event: event.time_range.start)
    phases = [event for event in events if event.name.startswith("dopt::")]
    children = {(event.name, child.name) for event in phases for child in event.cpu_children}
    return [event.name.removeprefix("dopt::") for event in phases], children, torch.equal(weights, fit())


@pytest.mark.slow
def test_a_profile_shows_the_phases_of_each_round_in_their_order():
    for names, children, same_weights in on_ranks(profiled):
        # Ranks also send and wait outside the rounds, as for the final mean.
        computing = [name for name in names if name not in ("send", "wait")]
        assert computing == ["shape", "encode", "decode", "outer_step", "merge"] * ROUNDS
        pairs = Counter(pairwise(names))
        assert pairs["encode", "send"] == pairs["wait", "decode"] == ROUNDS
        assert ("dopt::encode", "dopt::send") in children
        assert ("dopt::outer_step", "Optimizer.step#SGD.step") in children
        assert same_weights

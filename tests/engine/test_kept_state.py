"""What an engine keeps between rounds: after a new start, after a resume, and under plans without memory."""

from __future__ import annotations

import pytest
import torch

from lightning_dopt import ErrorFeedback, Every, Int4, Plan, Sync, plans
from lightning_dopt.corrections.base import BoundCorrection, Correction
from lightning_dopt.outer import Nesterov
from tests.support.outer_storage import outer_bytes, resumed, simulation, weights


@pytest.mark.slow
def test_a_renewed_run_equals_one_that_begins_with_its_weights():
    plan = Plan([Sync(Every(2), outer=Nesterov(), codec=ErrorFeedback(Int4()))])
    used, new = simulation(plan).run(4), simulation(plan)
    for run in (new, used):
        for engine, replica, source in zip(run.engines, run.replicas, used.replicas, strict=True):
            for name, parameter in replica.items():
                parameter.data.copy_(source[name].detach())
            for lane in engine.runners[0].lanes:
                lane.renew()
    assert torch.equal(weights(used.run(4)), weights(new.run(4)))


def test_a_narrow_momentum_is_narrow_from_the_moment_of_a_resume():
    plan = plans.diloco(2).with_options(state_dtype="bfloat16")
    first = simulation(plan).run(4)
    assert outer_bytes(resumed(plan, first, 0).engines[0]) == outer_bytes(first.engines[0]) > 0


@pytest.mark.parametrize(
    ("sync", "remembers"),
    [(Sync(Every(2)), False), (Sync(what="gradients"), False), (Sync(Every(2), outer=Nesterov()), True)],
)
def test_only_rounds_that_use_earlier_weights_remember_them(sync, remembers):
    """Under the others, weights that the user writes need no watch and no uncompressed round."""
    assert [runner.uses_earlier_weights for runner in simulation(Plan([sync])).engines[0].all_runners] == [remembers]


def test_a_correction_is_told_the_steps_since_the_last_result():
    seen = []

    class Counts(BoundCorrection):
        slots = frozenset({"parameters"})

        def on_applied(self, slot, lane, sent, new, steps):
            seen.append(steps)

    class Counting(Correction):
        slots = Counts.slots

        def bind(self, context):
            return Counts()

    simulation(Plan([Sync(Every(3))], [Counting()]), n=2).run(9)
    assert seen == [3] * 6

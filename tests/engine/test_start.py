"""In a plain loop, ranks start alike wherever the plan would keep them apart."""

import torch

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.comm import lockstep


def started(plan, values, later=None):
    weights = [{"a": torch.full((3,), value), "b": torch.ones(100)} for value in values]
    engines = [dopt.Engine(plan, own, world) for own, world in zip(weights, dopt.SimulatedWorld.create(2), strict=True)]
    for own in weights if later is not None else ():
        own["a"].fill_(later)
    lockstep([engine.before_step() for engine in engines])
    return engines, [own["a"][0].item() for own in weights]


def after_a_round(engines):
    lockstep([engine.after_step() for engine in engines])
    return [engine.parameters["a"][0].item() for engine in engines]


def test_ranks_take_the_tensors_of_rank_0_that_differ():
    engines, found = started(plans.diloco(1), (1.0, 2.0))
    assert found == [1.0, 1.0]
    assert engines[0].world.ledger.total < 100 * 4
    assert after_a_round(engines) == [1.0, 1.0]
    assert started(dopt.Plan([dopt.Sync(what="gradients")]), (1.0, 2.0))[1] == [1.0, 1.0]


def test_weights_that_are_loaded_before_the_first_step_are_no_change():
    assert after_a_round(started(plans.diloco(1), (1.0, 2.0), later=5.0)[0]) == [5.0, 5.0]


def test_weights_that_are_averaged_may_begin_apart():
    engines, found = started(dopt.Plan([dopt.Sync()]), (1.0, 2.0))
    assert (found, engines[0].world.ledger.total) == ([1.0, 2.0], 0)

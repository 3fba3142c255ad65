"""Forecasts of a whole run count the means for validations and for the final model."""

import pytest
import torch
from torch import nn

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.comm.ledger import all_reduce_bytes
from lightning_dopt.engine.forecast import forecast
from tests.support.trainer_tools import Regressor, on_ranks, regression, trainer

PLANS = {
    "mean gradients": plans.compressed_ddp(),
    "local_sgd": plans.local_sgd(4),
    "diloco": plans.diloco(3, outer_momentum=0.5, codec=dopt.Int8()),
    "slow_link": plans.slow_link(4),
    "lo_fi": plans.lo_fi(),
    "alone": dopt.Plan(),
}


def wide():
    return nn.Sequential(nn.Linear(4, 300), nn.Linear(300, 300), nn.Linear(300, 1))


@pytest.mark.parametrize("steps", [4, 5, 6])
@pytest.mark.parametrize("name", [*PLANS, "gossip", "sites"])
def test_a_final_mean_exactly_where_replicas_differ(name, steps):
    plan = {**PLANS, "gossip": plans.gossip(dopt.Ring()), "sites": plans.diloco(4, within=2)}[name]

    def backward(rank, parameters, step):
        for parameter in parameters.values():
            parameter.grad = parameter.detach() - rank * torch.linspace(1, 2, 64)

    def start(rank):
        return {"x": torch.zeros(64), "y": torch.zeros(64)}

    run = dopt.Simulation(plan, 4, start, backward, lambda ps: torch.optim.SGD(ps, lr=0.1)).run(steps)
    run.finish()
    differ = any((run.stacked(key) != run.stacked(key)[0]).any() for key in "xy")
    assert forecast(plan, 4, {"x": (64,), "y": (64,)}, steps).mean_bytes == differ * all_reduce_bytes(4 * 128, 4)


@pytest.mark.slow
def test_the_total_is_that_of_a_trainer():
    """Only flags, and the agreements outside the plan of 2 kB each, are left out: a mean takes 368 kB."""
    runs = [("mean gradients", 4, 2), ("local_sgd", 8, 2), ("diloco", 5, 3), ("slow_link", 6, 3), ("lo_fi", 4, 2)]

    def job(rank):
        totals = []
        for name, steps, every in runs:
            strategy, module = (
                dopt.ReplicaStrategy(plan=PLANS[name]),
                Regressor(wide, lambda ps: torch.optim.SGD(ps, 0.001)),
            )
            fitter = trainer(strategy, max_steps=steps, val_check_interval=every, limit_val_batches=1)
            fitter.fit(module, regression(128), regression())
            ledger = strategy.world.ledger
            totals.append((ledger.total, ledger.outside.bytes))
        return totals

    shapes = {name: p.shape for name, p in wide().named_parameters()}
    for (name, steps, every), (total, outside) in zip(runs, on_ranks(job)[0], strict=True):
        told = forecast(PLANS[name], 2, shapes, steps, validate_every=every)
        assert 0 <= total - outside - told.total_bytes < 500, (name, steps, every)
        assert outside < 45_000, (name, steps, every)

"""BatchNorm on raw features: pooling the variances of ranks must not lose them to rounding."""

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import lightning_dopt as dopt
from tests.support.trainer_tools import Regressor, on_ranks, trainer

pytestmark = pytest.mark.slow
MEANS, DEVIATIONS = torch.tensor([40.75, -73.98, 2020.0, 101325.0]), torch.tensor([0.03, 0.03, 1.0, 30.0])


def variance_after(strategy, ranks):
    x = torch.randn(3072, 4, generator=torch.Generator().manual_seed(0)) * DEVIATIONS + MEANS
    module = Regressor(lambda: nn.Sequential(nn.BatchNorm1d(4, momentum=1.0), nn.Linear(4, 1)))
    trainer(strategy, ranks, max_steps=4).fit(module, DataLoader(TensorDataset(x, torch.zeros(3072, 1)), 256))
    return module.net[0].running_var


def test_replicas_and_sites_keep_the_variances(tmp_path):
    def job(rank):
        plans = dopt.plans.local_sgd(2), dopt.Plan([dopt.Sync(topology=dopt.Ring())])
        strategies = [dopt.ReplicaStrategy(plan=plan) for plan in plans]
        return [variance_after(strategy, 3) for strategy in strategies]

    (at_site,) = on_ranks(lambda _: variance_after(dopt.SiteStrategy(tmp_path, dopt.plans.diloco(2)), 1), 1)
    for variance in [*on_ranks(job, 3)[0], at_site]:
        torch.testing.assert_close(variance, DEVIATIONS**2, rtol=0.2, atol=0)

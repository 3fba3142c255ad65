"""After the freeze, all ranks train with the statistics of the pooled data."""

import pytest
import torch
from lightning.pytorch.callbacks import StochasticWeightAveraging
from torch import nn
from torch.utils.data import DataLoader

from lightning_dopt.callbacks import FreezeBatchNorm
from lightning_dopt.errors import RefusalError
from tests.support.hosted_scripts import hosted
from tests.support.trainer_tools import Regressor, adam, on_ranks, trainer


def fit(make, number, **options):
    """The inputs have the mean 0 on one rank and 4 on the other, so together they have the mean 2 and the variance 5."""
    torch.manual_seed(number)
    module = Regressor(lambda: nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 1)), adam)
    layer = module.net[0]
    modes = []
    layer.register_forward_hook(lambda *_: modes.append(layer.training))
    batches = [(torch.randn(256, 4) + 4 * number, torch.ones(256, 1)) for _ in range(80)]
    make(max_steps=80, limit_val_batches=0, callbacks=[FreezeBatchNorm(0.5)], **options).fit(module, iter(batches))
    assert modes == [True] * 40 + [False] * 40
    assert layer.training
    return layer.running_mean.mean().item(), layer.running_var.mean().item()


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["ddp", "gossip", "compressed_ddp", "slow_link", "pooled", "hosted"])
def test_the_frozen_statistics_are_those_of_all_ranks(strategy, tmp_path):
    if strategy == "hosted":
        first, second = (each.result for each in hosted(lambda machine: fit(machine.trainer, machine.number), tmp_path))
    else:
        first, second = on_ranks(lambda rank: fit(trainer, rank, strategy=strategy))
    assert first == second == pytest.approx((2, 5), rel=0.1)


@pytest.mark.parametrize("after", [-1, 1.5, "half"])
def test_a_point_outside_of_the_run_is_refused(after):
    with pytest.raises(RefusalError, match="after="):
        FreezeBatchNorm(after)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["ddp", "compressed_ddp", "slow_link"])
def test_the_last_pass_of_weight_averaging_measures_the_statistics_again(strategy):
    def job(rank):
        torch.manual_seed(rank)
        module = Regressor(lambda: nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 1)), adam)
        batches = [(3 * torch.randn(256, 4) + 2, torch.ones(256, 1)) for _ in range(8)]
        callbacks = [StochasticWeightAveraging(0.01, 2, 1, device=None), FreezeBatchNorm(0.5)]
        made = trainer(strategy, max_epochs=3, limit_val_batches=0, callbacks=callbacks, use_distributed_sampler=False)
        made.fit(module, DataLoader(batches, batch_size=None))
        return module.net[0].running_mean.mean().item(), module.net[0].running_var.mean().item()

    assert on_ranks(job, timeout=200)[0] == pytest.approx((2, 9), rel=0.1)

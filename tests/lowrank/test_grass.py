"""Grass as a conversion: the steps of the dense optimizer, without dense gradients."""

from __future__ import annotations

import copy

import pytest
import torch
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from torch import nn
from torch.utils.flop_counter import FlopCounterMode

from lightning_dopt import Plan, ReplicaStrategy, Sync, lowrank, optim, plans
from lightning_dopt.callbacks import DifferentialPrivacy, LowRank
from tests.support.trainer_tools import Regressor, adam, flat, on_ranks, regression, trainer


def network():
    block = nn.Sequential(nn.Linear(4, 12), nn.Tanh(), nn.Linear(12, 6), nn.Tanh())
    return nn.Sequential(nn.Sequential(block), nn.Linear(6, 1, bias=False))


def test_takes_the_steps_of_the_dense_optimizer():
    dense, x = network()[0].double(), torch.randn(3, 5, 4, dtype=torch.float64)
    sparse = lowrank.convert(copy.deepcopy(dense), lowrank.Grass(scale=0.5), "", rank=2)
    reference = optim.Grass(dense.parameters(), 0.01, rank=2, every=3, scale=0.5, eps=1e-30)
    optimizer = torch.optim.Adam([p for p in sparse.parameters() if p.requires_grad], 0.01, eps=1e-30)
    for step in range(7):
        if step % 3 == 0:  # before the step, as the dense optimizer does
            lowrank.Grass.measure(sparse)
            sparse(x + step).sin().sum().backward()
            assert lowrank.Grass.select(sparse, [optimizer])
        for net, rule in ((dense, reference), (sparse, optimizer)):
            rule.zero_grad()
            net(x + step).sin().sum().backward()
            rule.step()
    assert [tuple(p.grad.shape) for p in sparse.parameters() if p.grad is not None] == [(12, 2), (12,), (2, 12), (6,)]
    torch.testing.assert_close(lowrank.merge(sparse).state_dict(), dense.state_dict())


def test_backward_multiplies_the_selected_rows_only():
    layer = lowrank.Grass().layer(nn.Linear(64, 32), 2, "", False)
    loss = layer(torch.randn(10, 64)).sum()
    with FlopCounterMode(display=False) as counter:
        loss.backward()
    assert counter.get_total_flops() == 2 * 10 * 64 * 2


def test_gradients_that_are_not_finite_select_nothing():
    layer = lowrank.Grass().layer(nn.Linear(4, 4), 2, "", False)
    lowrank.Grass.measure(layer)
    (layer(torch.ones(1, 4)) * torch.tensor([0, 0, 1, torch.inf])).sum().backward()
    assert not lowrank.Grass.select(layer, [])
    assert layer.rows.tolist() == [0, 1]


@pytest.mark.slow
def test_two_ranks_select_the_same_rows_equal_ddp_and_resume(tmp_path):
    def fit(strategy, path=None, more=(), **options):
        module, callback = Regressor(network, adam), LowRank(2, lowrank.Grass(every=2), "net.0")
        seen = set()
        watch = LambdaCallback(on_train_batch_end=lambda *_: seen.add(tuple(torch.cat([*module.buffers()]).tolist())))
        fitter = trainer(
            strategy, max_steps=6, callbacks=[callback, watch, *more], accumulate_grad_batches=2, **options
        )
        fitter.fit(module, regression(), ckpt_path=path)
        assert callback.state_dict()["restarted"] == 5
        assert path or len(seen) > 1
        return torch.cat([flat(module), *module.buffers()])

    def job(rank):
        mean = Plan([Sync(what="gradients")])
        whole = fit(
            ReplicaStrategy(plan=mean),
            more=[ModelCheckpoint(tmp_path, "{step}", None, save_top_k=-1, every_n_train_steps=3)],
        )
        assert torch.equal(fit(ReplicaStrategy(plan=mean), tmp_path / "step=3.ckpt"), whole)
        torch.testing.assert_close(fit("ddp"), whole, atol=1e-5, rtol=0)
        assert fit(ReplicaStrategy(plan=mean), precision="bf16-mixed").isfinite().all()
        with pytest.raises(ValueError, match="only averages the gradients"):
            fit(ReplicaStrategy(plan=plans.local_sgd(2)))
        with pytest.raises(ValueError, match="without clipping and noise"):
            fit(ReplicaStrategy(plan=mean), more=[DifferentialPrivacy()])
        return whole

    first, second = on_ranks(job)
    assert torch.equal(first, second)

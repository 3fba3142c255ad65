"""Teleportation keeps the loss and increases the gradient, equally on all ranks."""

from __future__ import annotations

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn

from lightning_dopt import AsyncGossipStrategy, DiLoCoStrategy
from lightning_dopt.callbacks import Teleport
from tests.support.trainer_tools import Regressor, flat, on_ranks, regression, trainer


def network(activation=nn.LeakyReLU):
    return nn.Sequential(nn.Linear(4, 8), activation(), nn.Linear(8, 8, bias=False), activation(), nn.Linear(8, 1))


@pytest.mark.parametrize("group", ["scaling", "linear"])
def test_the_loss_stays_and_the_gradient_grows(group):
    net = network(lambda: nn.LeakyReLU(0.2)).double()
    x, other = torch.randn(2, 3, 4, dtype=torch.float64)

    def loss():
        return (net(x) - 1).square().mean()

    def measured():
        gradients = torch.autograd.grad(loss(), list(net.parameters()))
        return loss().item(), sum(g.square().sum() for g in gradients).item(), net(other)

    before = measured()
    net.load_state_dict(Teleport(group).move(net, loss), strict=False)
    after = measured()
    assert after[0] == pytest.approx(before[0], rel=1e-9)
    assert after[1] > 2 * before[1]
    assert torch.allclose(after[2], before[2]) == (group == "scaling")


def test_layers_without_the_symmetry_and_a_changed_loss_are_refused():
    net, x = network(nn.GELU), torch.randn(50, 4)
    with pytest.raises(ValueError, match="with trained layers Linear, ReLU"):
        Teleport().move(net, lambda: net(x).sum())
    net = network()
    with pytest.raises(ValueError, match="changes the loss"):
        Teleport("linear").move(net, lambda: net(x).square().sum())


@pytest.mark.slow
def test_two_ranks_train_as_from_the_moved_weights_and_a_resumed_run_does_not_move(tmp_path):
    def fit(strategy, module, callbacks=(), path=None):
        trainer(strategy, max_steps=4, callbacks=list(callbacks)).fit(module, regression(), ckpt_path=path)
        return flat(module)

    def job(rank):
        still = Regressor(network, lambda parameters: torch.optim.SGD(parameters, 0.0))
        start = fit("ddp", still, [Teleport()])
        saving = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=3)
        end = fit(DiLoCoStrategy(2), Regressor(network), [Teleport(), saving])
        moved = Regressor(network)
        moved.load_state_dict(still.state_dict())
        assert torch.equal(fit(DiLoCoStrategy(2), moved), end)
        assert torch.equal(fit(DiLoCoStrategy(2), Regressor(network), [Teleport()], tmp_path / "step=3.ckpt"), end)
        with pytest.raises(ValueError, match="this AsyncGossipStrategy does not allow"):
            fit(AsyncGossipStrategy(), Regressor(network), [Teleport()])
        return start

    first, second = on_ranks(job)
    assert torch.equal(first, second)
    assert not torch.allclose(first, flat(Regressor(network)), atol=0.01)

"""Teleportation during training carries the optimizer's state, and the curvature is that of the symmetry's curve."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from lightning.pytorch import Trainer
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_dopt import LocalSGDStrategy
from recipes.papers.digits import Classifier, mlp
from recipes.papers.experiment import QUIET, fit
from recipes.papers.tuning import teleports

pytestmark = pytest.mark.filterwarnings("ignore")


def network():
    torch.manual_seed(0)
    return mlp(5, 6, 6, 3, activation=partial(nn.LeakyReLU, 0.2))


@pytest.mark.slow
def test_the_state_is_what_the_gradients_at_the_moved_weights_would_have_left():
    data = DataLoader(TensorDataset(torch.randn(16, 5), torch.randint(3, (16,))), 2)
    options = {"precision": "64-true", "accumulate_grad_batches": 2}
    late, early = Classifier(network(), 0.0), Classifier(network(), 0.0)
    found = fit(late, data, 4, callbacks=[teleports.Teleports([2], steps=3)], **options).optimizers[0]
    assert not torch.allclose(late.net[0].weight.float(), early.net[0].weight, atol=0.01)
    early.double().load_state_dict(late.state_dict())
    expected = fit(early, data, 4, **options).optimizers[0]
    torch.testing.assert_close(found.state_dict()["state"], expected.state_dict()["state"])
    linear = fit(early, data, 4, callbacks=[teleports.Teleports([3], group="linear", steps=1)], **options)
    assert all(state["step"] == 1 for state in linear.optimizers[0].state.values())


def test_the_curvature_is_that_of_finite_differences():
    u, v, x, direction = (torch.randn(shape, dtype=torch.float64) for shape in ((3, 4), (4, 5), (5, 2), (4, 4)))
    before, at, after = (
        torch.cat([part.flatten() for part in teleports.moved(u, v, x, t * direction, 0.2)]) for t in (-1e-4, 0, 1e-4)
    )
    first, second = (after - before) / 2e-4, (after - 2 * at + before) / 1e-8
    expected = ((first @ first) * (second @ second) - (first @ second) ** 2).sqrt() / first.norm() ** 3
    torch.testing.assert_close(teleports.curvature(u, v, x, direction, 0.2), expected, rtol=1e-4, atol=0)


def test_the_loss_stays_and_the_curvature_moves_either_way():
    net, x = network()[2:].double(), torch.randn(3, 6, dtype=torch.float64)
    directions = torch.rand(4, 6, 6, generator=torch.Generator().manual_seed(0)).double()
    inputs, output, found = nn.functional.pad(x, (0, 1), value=1.0).T, net(x), []
    for objective in ("less curvature", None, "more curvature"):
        weights = dict(net.named_parameters())
        if objective:
            weights |= teleports.Teleports([0], objective, "linear", 5, 0.05).move(net, lambda: net(x).square().sum())
        torch.testing.assert_close(torch.func.functional_call(net, weights, (x,)), output)
        v = torch.cat([weights["2.weight"], weights["2.bias"][:, None]], 1)
        found.append(sum(teleports.curvature(weights["4.weight"], v, inputs, each, 0.2) for each in directions))
    assert found[0] < 0.99 * found[1] < 1.01 * found[1] < found[2]


def test_what_cannot_move_is_refused():
    with pytest.raises(ValueError, match="needs group='linear'"):
        teleports.Teleports(objective="more curvature")
    with pytest.raises(ValueError, match="state 'square_avg'"):
        teleports._rescale({"square_avg": torch.ones(1)}, torch.ones(1))
    trainer = Trainer(**QUIET, strategy=LocalSGDStrategy())
    with pytest.raises(ValueError, match="need 'ddp' or one device"):
        teleports.Teleports([1]).setup(trainer, Classifier(network()), "fit")

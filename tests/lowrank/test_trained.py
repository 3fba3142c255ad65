"""A conversion discards trained weights only on request, and takes any new model."""

import warnings
from functools import partial

import pytest
import torch
from torch import nn

from lightning_dopt import lowrank
from lightning_dopt.callbacks import LowRank
from tests.lowrank.models import Net
from tests.support.trainer_tools import Regressor, adam, flat, regression, trainer

REFUSAL = "seems to be trained.*init='svd'.*method='lora'.*init='random'"


def stack(width=64, between=nn.Identity, initialize=None):
    blocks = [nn.Sequential(nn.Linear(width, width), between(width), nn.ReLU()) for _ in range(8)]
    for block in blocks if initialize else ():
        initialize(block[0].weight.data)
    return nn.Sequential(nn.Linear(16, width), nn.Sequential(*blocks), nn.Linear(width, 4))


def train(model, steps, part=None):
    optimizer = torch.optim.Adam((part or model).parameters(), 1e-3)
    for _ in range(steps):
        x = torch.randn(64, 16)
        optimizer.zero_grad()
        nn.functional.mse_loss(model(x), x[:, :4]).backward()
        optimizer.step()
    return model


def loaded(model):
    """A file has no gradients."""
    model.zero_grad()
    return model


def with_one_trained_block():
    model = stack(between=partial(nn.LayerNorm, elementwise_affine=False))
    return loaded(train(model, 100, model[1][5]))


TRAINED = {
    "for a few steps": lambda: loaded(train(stack(), 30)),
    "in this process": lambda: train(stack(initialize=nn.init.orthogonal_), 1),
    "with normalizations": lambda: loaded(train(stack(between=nn.LayerNorm, initialize=nn.init.kaiming_normal_), 1)),
    "from a normal draw": lambda: loaded(train(stack(initialize=partial(nn.init.normal_, std=0.02)), 50)),
    "in one block": with_one_trained_block,
}


@pytest.mark.parametrize("name", TRAINED)
def test_trained_weights_are_discarded_only_on_request(name):
    torch.manual_seed(0)
    model = TRAINED[name]()
    before = flat(model)
    with pytest.raises(ValueError, match=REFUSAL):
        lowrank.convert(model, "diagonal", rank=0.25)
    assert torch.equal(flat(model), before)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        lowrank.convert(model, "diagonal", rank=0.25, init="random")


STARTS = {
    "default": None,
    "rounded": lambda weight: weight.copy_(weight.bfloat16()),
    "xavier": nn.init.xavier_uniform_,
    "normal": nn.init.normal_,
    "cut normal": nn.init.trunc_normal_,
    "orthogonal": nn.init.orthogonal_,
    "identity": nn.init.eye_,
    "near the identity": lambda weight: weight.mul_(0.01).add_(torch.eye(len(weight))),
    "sparse": partial(nn.init.sparse_, sparsity=0.9),
    "masked": torch.Tensor.tril_,
    "rows of many sizes": lambda weight: weight.mul_(torch.logspace(0, 2, len(weight))[:, None]),
    "tiny": partial(nn.init.normal_, std=1e-12),
}


@pytest.mark.parametrize("width", [8, 32, 64, 300])
@pytest.mark.parametrize("name", STARTS)
def test_a_new_model_needs_no_init(name, width):
    torch.manual_seed(0)
    lowrank.convert(stack(width, nn.BatchNorm1d, STARTS[name]), "factored", rank=2)


@pytest.mark.slow
def test_a_merged_model_that_was_changed_much_is_refused():
    module = Regressor(Net, adam)
    trainer("auto", 1, max_steps=2, callbacks=[LowRank(3, "factored", merge=True)]).fit(module, regression())
    for weight in module.net.blocks.parameters():
        weight.data[weight.abs() < weight.abs().median()] = 0
    with pytest.raises(ValueError, match=REFUSAL):
        trainer("auto", 1, max_steps=2, callbacks=[LowRank(3, "factored", merge=True)]).fit(module, regression())


@pytest.mark.slow
def test_a_fit_refuses_trained_weights_unless_a_checkpoint_replaces_them(tmp_path):
    module = Regressor(Net, adam)
    trainer("auto", 1, max_steps=2).fit(module, regression())
    before = flat(module)
    with pytest.raises(ValueError, match=REFUSAL):
        trainer("auto", 1, max_steps=2, callbacks=[LowRank(3, "diagonal")]).fit(module, regression())
    assert torch.equal(flat(module), before)

    first = trainer("auto", 1, max_steps=2, callbacks=[LowRank(3, "diagonal")])
    first.fit(Regressor(Net, adam), regression())
    first.save_checkpoint(tmp_path / "last.ckpt")
    resumed = trainer("auto", 1, max_steps=4, callbacks=[LowRank(3, "diagonal")])
    resumed.fit(module, regression(), ckpt_path=tmp_path / "last.ckpt")
    assert resumed.global_step == 4

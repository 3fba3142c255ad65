"""A conversion discards weights only on request."""

import warnings

import pytest
import torch
from torch import nn

from lightning_dopt import lowrank
from lightning_dopt.callbacks import LowRank
from lightning_dopt.lowrank.convert import conversions
from tests.lowrank.models import Net
from tests.support.trainer_tools import Regressor, adam, flat, regression, trainer

REFUSAL = "needs init.*init='random'.*init='svd'.*method='lora'"


def stack():
    blocks = [nn.Sequential(nn.Linear(32, 32), nn.ReLU()) for _ in range(4)]
    for block in blocks:
        nn.init.kaiming_normal_(block[0].weight)
    return nn.Sequential(nn.Linear(16, 32), nn.Sequential(*blocks), nn.Linear(32, 4))


@pytest.mark.parametrize("steps", [0, 20])
@pytest.mark.parametrize("method", ["crnet", "diagonal", "factored", "cola", "sltrain"])
def test_weights_are_discarded_only_on_request(method, steps):
    """A short training leaves no sign in weights that began as a normal draw."""
    torch.manual_seed(0)
    trained, model = stack(), stack()
    optimizer = torch.optim.Adam(trained.parameters(), 1e-3)
    for x in torch.randn(steps, 64, 16):
        optimizer.zero_grad()
        nn.functional.mse_loss(trained(x), x[:, :4]).backward()
        optimizer.step()
    model.load_state_dict(trained.state_dict())
    with pytest.raises(ValueError, match=REFUSAL):
        lowrank.convert(model, method, rank=0.25)
    assert torch.equal(flat(model), flat(trained))
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        lowrank.convert(model, method, rank=0.25, init="random")
    assert len(flat(model)) < len(flat(trained))


def test_a_conversion_that_loses_nothing_needs_no_init():
    with torch.device("meta"):
        empty = stack()
    assert conversions(lowrank.convert(empty, rank=0.25))
    model, x = stack(), torch.randn(2, 16)
    before = model(x)
    torch.testing.assert_close(lowrank.convert(model, "grass", rank=2)(x), before)


@pytest.mark.slow
def test_a_merged_model_needs_no_init_unless_it_was_changed_much():
    module = Regressor(Net, adam)
    for init in ("random", None):
        callback = LowRank(3, "factored", merge=True, init=init)
        trainer("auto", 1, max_steps=2, callbacks=[callback]).fit(module, regression())
    for weight in module.net.blocks.parameters():
        weight.data[weight.abs() < weight.abs().median()] = 0
    with pytest.raises(ValueError, match=REFUSAL):
        trainer("auto", 1, max_steps=2, callbacks=[LowRank(3, "factored", merge=True)]).fit(module, regression())


@pytest.mark.slow
def test_a_fit_needs_init_unless_a_checkpoint_replaces_the_weights(tmp_path):
    module = Regressor(Net, adam)
    before = flat(module)
    with pytest.raises(ValueError, match=REFUSAL):
        trainer("auto", 1, max_steps=2, callbacks=[LowRank(3, "diagonal")]).fit(module, regression())
    assert torch.equal(flat(module), before)

    first = trainer("auto", 1, max_steps=2, callbacks=[LowRank(3, "diagonal", init="random")])
    first.fit(Regressor(Net, adam), regression())
    first.save_checkpoint(tmp_path / "last.ckpt")
    resumed = trainer("auto", 1, max_steps=4, callbacks=[LowRank(3, "diagonal")])
    resumed.fit(module, regression(), ckpt_path=tmp_path / "last.ckpt")
    assert resumed.global_step == 4

"""A fit that would go wrong ends: at its first step, or with a checkpoint."""

import copy
import warnings
from contextlib import suppress
from functools import partial

import pytest
import torch
from lightning.pytorch.callbacks import LambdaCallback
from torch import nn
from torch.testing import assert_close

import lightning_dopt as dopt
from lightning_dopt.callbacks import LowRank
from lightning_dopt.lowrank.lost_writes import LostWrites
from tests.lowrank.habits import at_step, outputs
from tests.lowrank.models import Net, named
from tests.support.trainer_tools import Regressor, adam, flat, on_ranks, regression, trainer


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def fit(module, *callbacks, strategy="auto", path=None):
    torch.manual_seed(0)
    ranks = 1 if strategy == "auto" else 2
    given = [*callbacks, LowRank(3, "diagonal", init="random")]
    made = trainer(named(strategy), ranks, max_steps=6, callbacks=given, default_root_dir=".")
    made.fit(module, regression(8 * ranks), ckpt_path=path)
    return module


def saved_by(refusal):
    return str(refusal.value).partition("is saved as ")[2]


# ---------------------------------------------------------------------- writes into a product of factors


class Subclass(nn.Linear):
    pass


def fit_with(method, layer, hook, use):
    def net():
        blocks = nn.Sequential(*(nn.Sequential(layer(8, 8), nn.Tanh()) for _ in range(4)))
        return nn.Sequential(nn.Linear(4, 8), blocks, nn.Linear(8, 1))

    def uses(_, module, *others):
        for block in module.net[1]:
            use(block[0].weight)

    callbacks = [LambdaCallback(**{hook: uses}), LowRank(2, method, blocks="net.1", init="random")]
    trainer("auto", 1, max_epochs=2, callbacks=callbacks, default_root_dir=".").fit(Regressor(net), regression(8))


@pytest.mark.parametrize(
    "hook", ["on_fit_start", "on_after_backward", "on_train_batch_end", "on_train_epoch_end", "on_train_end"]
)
@pytest.mark.parametrize(
    ("method", "layer"), [("factored", nn.Linear), ("factored", Subclass), ("sltrain", nn.Linear), ("grass", nn.Linear)]
)
def test_a_write_is_refused_and_a_read_is_not(method, layer, hook):
    with pytest.raises(ValueError, match="has no effect"):
        fit_with(method, layer, hook, lambda weight: weight.data.clamp_(-0.01, 0.01))
    assert LostWrites.active is None
    fit_with(method, layer, hook, lambda weight: weight.data.clamp(-0.01, 0.01))
    assert LostWrites.active is None


def write(_, module):
    for block in module.net.blocks:
        with suppress(ValueError):  # a pipeline has some blocks on other ranks
            block.mlp[0].weight.data.zero_()


def load_dense_blocks(_, module):
    module.net.load_state_dict({"blocks.0.mlp.0.weight": torch.randn(24, 16)}, strict=False)


@pytest.mark.parametrize("fault", [write, load_dense_blocks])
def test_a_late_refusal_loses_no_step(fault):
    with pytest.raises(ValueError, match="LowRank") as refusal:
        fit(Regressor(Net, adam), at_step(4, fault))
    assert torch.load(saved_by(refusal))["global_step"] == 4
    resumed = fit(Regressor(Net, adam, seed=5), path=saved_by(refusal))
    assert torch.equal(flat(resumed), flat(fit(Regressor(Net, adam))))


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["ddp", "slow_link", "pipeline"])
def test_a_late_refusal_on_ranks_leaves_a_checkpoint_that_resumes(strategy):
    def refused(rank):
        with pytest.raises(ValueError, match="has no effect") as refusal:
            fit(Regressor(Net, adam), at_step(4, write), strategy=strategy)
        return saved_by(refusal)

    def resumed(rank):
        return fit(Regressor(Net, adam), strategy=strategy, path=path).trainer.global_step

    path = on_ranks(refused)[0]
    assert torch.load(path)["global_step"] == 4
    assert list(on_ranks(resumed)) == [6, 6]


# ---------------------------------------------------------------------- factors without an optimizer


class Selecting(Regressor):
    def __init__(self, is_trained):
        super().__init__(Net)
        self.is_trained = is_trained

    def configure_optimizers(self):
        return torch.optim.SGD([weight for name, weight in self.named_parameters() if self.is_trained(name)], 0.01)


@pytest.mark.parametrize("endings", [("weight", "bias"), ("weight", "bias", ".a", ".b")])
def test_factors_without_an_optimizer_are_refused_at_the_first_step(endings):
    module = Selecting(lambda name: name.endswith(endings))
    with pytest.raises(ValueError, match=r"factors are in no optimizer.*or freeze their layers$"):
        fit(module)
    assert module.trainer.global_step == 1


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["slow_link", "pipeline", "zeroth order"])
def test_they_are_refused_on_ranks(strategy):
    def job(rank):
        make = dopt.ZerothOrderStrategy if strategy == "zeroth order" else lambda: strategy
        fit(Selecting(bool), strategy=make())
        with pytest.raises(ValueError, match="factors are in no optimizer"):
            fit(Selecting(lambda name: name.endswith(("weight", "bias"))), strategy=make())

    on_ranks(job)


def test_they_are_refused_when_their_block_first_runs():
    module = Selecting(lambda name: "blocks.3" not in name)
    module.net.forward = partial(module.net.forward, skipped=(3,))
    with pytest.raises(ValueError, match=r"such as net\.blocks\.3") as refusal:
        fit(module, at_step(3, lambda *_: delattr(module.net, "forward")))
    assert_close(outputs(Regressor.load_from_checkpoint(saved_by(refusal), net=Net).net), outputs(module.net))


def test_a_target_network_and_a_skipped_block_are_no_fault():
    module = Selecting(lambda name: name.startswith("net."))
    module.target = copy.deepcopy(module.net)
    module.net.forward = partial(module.net.forward, skipped=(3,))
    with warnings.catch_warnings():
        warnings.filterwarnings("error", "LowRank")
        fit(module)

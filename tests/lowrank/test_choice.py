"""A conversion spares the ends of networks, lets no layer grow, and loads what an earlier choice has trained."""

import copy
from itertools import pairwise

import pytest
import torch
from torch import nn

from lightning_dopt import lowrank
from lightning_dopt.callbacks import LowRank
from lightning_dopt.lowrank.choice import Request, ranks_of
from lightning_dopt.lowrank.convert import conversions, convert_as
from lightning_dopt.lowrank.matrices import matrices
from lightning_dopt.lowrank.report import count
from lightning_dopt.migrations.low_rank import before_0_6
from tests.lowrank.models import Net
from tests.support.trainer_tools import Regressor, adam, on_ranks, regression, trainer
from tests.support.versions import SHARDS

X = torch.arange(12.0).sin().view(3, 4)
METHODS = ["crnet", "factored", "diagonal", "cola", "sltrain"]


def mlp(*widths):
    return nn.Sequential(*(nn.Linear(*pair) for pair in pairwise(widths)))


def convolutions():
    return nn.Sequential(nn.Conv2d(3, 32, 3), nn.Conv2d(32, 32, 3), nn.Conv2d(32, 10, 3))


LISTS = {
    "alone": (lambda: [mlp(16, 64, 64, 4)], {"0.1"}),
    "alone, with equal ends": (lambda: [mlp(16, 64, 64, 16)], {"0.1"}),
    "two networks": (lambda: [mlp(16, 64, 64, 12), mlp(12, 32, 32, 2)], {"0.1", "1.1"}),
    "an ensemble": (lambda: [mlp(16, 64, 64, 12) for _ in range(2)], {"0.1", "1.1"}),
    "an ensemble of dynamics": (lambda: [mlp(4, 64, 64, 4) for _ in range(2)], {"0.1", "1.1"}),
    "one layer in each member": (lambda: [mlp(16, 64), mlp(64, 64), mlp(64, 4)], {"1.0"}),
    "a body and two heads": (lambda: [mlp(16, 64, 64, 64), mlp(64, 3), mlp(64, 2)], {"0.1", "0.2"}),
    "convolutions": (lambda: [convolutions()], {"0.1"}),
    "blocks": (lambda: [mlp(16, 64, 16) for _ in range(2)], {"0.0", "0.1", "1.0", "1.1"}),
}


@pytest.mark.parametrize("name", LISTS)
def test_networks_in_a_list_keep_their_first_layer_and_their_head(name):
    members, low = LISTS[name]
    model = lowrank.convert(nn.ModuleDict({"nodes": nn.ModuleList(members())}), "factored", rank=0.25, init="random")
    assert {path.removeprefix("nodes.") for path in ranks_of(conversions(model))} == low


def test_targets_may_name_a_head():
    model = nn.ModuleDict({"nodes": nn.ModuleList([mlp(16, 64, 64, 8)])})
    assert ranks_of(conversions(lowrank.convert(model, rank=2, targets=["2"], init="random"))) == {"nodes.0.2": 2}


class Unequal(nn.Module):
    def __init__(self, _):
        super().__init__()
        self.small = nn.Linear(16, 16)
        self.up = nn.Linear(16, 96)
        self.wide = nn.Linear(96, 96)
        self.down = nn.Linear(96, 16)

    def forward(self, x):
        return x + self.down(self.wide(self.up(self.small(x))).tanh())


SIZES = [{"rank": 12}, {"rank": 0.6}, {"rank": [2, 12, 2, 2]}, {"budget": 0.8}, {"budget": 0.6, "profile": "middle"}]


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("method", METHODS)
def test_no_layer_grows(method, size):
    model = Net(block=Unequal)
    dense = count(model.parameters())
    before = {matrix.path: count(matrix.layer.parameters()) for matrix in matrices(model)}
    lowrank.convert(model, lowrank.CRNet(first_dense=False) if method == "crnet" else method, init="random", **size)
    assert all(count(model.get_submodule(path).parameters()) <= weights for path, weights in before.items())
    assert count(model.parameters()) < dense
    if "budget" in size:
        assert size["budget"] - 0.04 < count(model.parameters()) / dense <= size["budget"]
    model(X).sum().backward()
    assert all(weight.grad is not None for weight in model.parameters())


def test_no_convolution_grows_under_a_budget():
    model = nn.Sequential(*(nn.Conv2d(*pair, 3) for pair in [(3, 8), (8, 8), (8, 64), (64, 64), (64, 4)]))
    lowrank.convert(model, "factored", budget=0.5, init="random")
    assert list(ranks_of(conversions(model))) == ["2", "3"]


@pytest.mark.parametrize("method", METHODS)
def test_a_conversion_that_saves_nothing_says_so(method):
    model = Net()
    before = copy.deepcopy(model.state_dict())
    with pytest.warns(UserWarning, match="nothing is saved"):
        lowrank.convert(model, method, rank=1.0, init="random")
    torch.testing.assert_close(model.state_dict(), before)
    assert lowrank.merge(model) is model


def test_a_method_that_never_runs_is_no_obstacle():
    class Exchangeable(nn.Linear):
        def import_weights(self, values):
            self.weight.data = values

    model = lowrank.convert(nn.Sequential(*(Exchangeable(16, 16) for _ in range(3))), rank=2, init="random")
    assert ranks_of(conversions(model)) == {"1": 2}


# ---------------------------------------------------------------------- weights of the earlier choice


def earlier_choice(model, method, without=None, **size):
    """With layers that grow, and without one that the model's code writes."""
    targets = without and [name for name, _ in model.blocks[0].named_children() if name != without]
    return before_0_6(model, Request(lowrank.method(method), targets=targets, **size))


@pytest.mark.parametrize("without", [None, "up"])
@pytest.mark.parametrize("size", [{"rank": 12}, {"budget": 0.8}])
@pytest.mark.parametrize("method", ["crnet", "factored", "sltrain"])
def test_earlier_weights_bring_their_layers(method, size, without):
    earlier = Net(block=Unequal)
    convert_as(earlier, earlier_choice(earlier, method, without, **size))
    model = lowrank.convert(Net(block=Unequal), method, init="random", **size)
    with pytest.warns(UserWarning, match="converted other layers"):
        model.load_state_dict(earlier.state_dict())
    assert torch.equal(model(X), earlier(X))


@pytest.mark.parametrize(("saved", "given"), [({"rank": 2}, {"rank": 3}), ({"budget": 0.2}, {"budget": 0.25})])
def test_weights_of_other_ranks_do_not_load(saved, given):
    state = lowrank.convert(Net(block=Unequal), "factored", init="random", **saved).state_dict()
    with pytest.raises(RuntimeError, match="size mismatch"):
        lowrank.convert(Net(block=Unequal), "factored", init="random", **given).load_state_dict(state)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["ddp", pytest.param("sharded", marks=SHARDS)])
def test_a_run_of_the_earlier_choice_resumes_with_its_layers(strategy, tmp_path, monkeypatch):
    def fit(steps, path=None):
        torch.manual_seed(0)
        module = Regressor(lambda: Net(block=Unequal), adam)
        made = trainer(strategy, max_steps=steps, callbacks=[LowRank(12, "factored", init="random")])
        made.fit(module, regression(8), ckpt_path=path)
        return made, module.net(X)

    def job(rank):
        with monkeypatch.context() as patches:
            patches.setattr("lightning_dopt.callbacks.low_rank.choose", before_0_6)
            fit(2)[0].save_checkpoint(tmp_path / "last.ckpt")
            _, right = fit(4)
        assert not torch.allclose(fit(4)[1], right)
        torch.testing.assert_close(fit(4, tmp_path / "last.ckpt")[1], right)

    on_ranks(job, timeout=110)

"""Every optimizer of torch, timm and transformers under ``gossip``, against the same method written by hand."""

from __future__ import annotations

import os
from functools import partial
from unittest import mock

import pytest
import timm.optim
import torch
import torch.distributed as dist
from lightning.pytorch import LightningModule
from lightning.pytorch.strategies import DDPStrategy
from torch import nn
from torch.utils.data import DataLoader

from tests.support.trainer_tools import flat, quiet, trainer

optimization = pytest.importorskip("transformers.optimization")

COPIES = ("ax", "x0", "lookahead_slow_buff")
"""The states that are weights, by the sources of ASGD, MADGRAD and Lookahead."""
NEEDS_CUDA = ["fused*", "bnb*"]
ALWAYS = ("torch AdamW", "torch Adafactor", "transformers Adafactor", "timm madgrad", "timm rmsproptf")


def classes_of(library, module):
    kinds = {name: each for name, each in vars(module).items() if isinstance(each, type) and name != "Optimizer"}
    return {f"{library} {name}": kind for name, kind in kinds.items() if issubclass(kind, torch.optim.Optimizer)}


OPTIMIZERS = classes_of("torch", torch.optim) | classes_of("transformers", optimization)
for _name in [*timm.optim.list_optimizers(exclude_filters=NEEDS_CUDA), "lookahead_adamw"]:
    OPTIMIZERS[f"timm {_name}"] = partial(timm.optim.create_optimizer_v2, opt=_name, lr=0.01)
del OPTIMIZERS["torch LBFGS"]  # which is refused
OPTIMIZERS.pop("transformers LayerWiseDummyOptimizer", None)  # which takes no step


class NextToken(LightningModule):
    """Has a scalar, vectors of ones and of zeros, and matrices that dwarf them."""

    def __init__(self, name):
        super().__init__()
        self.name = name
        table = nn.Embedding(300, 32, sparse=name == "torch SparseAdam")
        self.net = nn.Sequential(table, nn.LayerNorm(32), nn.Linear(32, 32), nn.GELU(), nn.Linear(32, 300))
        self.temperature = nn.Parameter(torch.tensor(1.0))

    def training_step(self, tokens):
        return nn.functional.cross_entropy(self.net(tokens) * self.temperature, (tokens + 1) % 300)

    def backward(self, loss):
        loss.backward(create_graph=self.name == "timm adahessian")

    def configure_optimizers(self):
        parameters = list(self.parameters())
        if self.name == "torch SparseAdam":
            parameters = [self.net[0].weight]
        if self.name == "torch Muon":
            parameters = [each for each in parameters if each.dim() == 2]
        return OPTIMIZERS[self.name](parameters)


class ByHand(DDPStrategy):
    """A step, then the mean of the weights. Their copies get the same change."""

    def configure_ddp(self):
        pass

    def optimizer_step(self, optimizer, *args, **options):
        super().optimizer_step(optimizer, *args, **options)
        for weight in self.lightning_module.parameters():
            before = weight.data.clone()
            dist.all_reduce(weight.data.div_(2))
            for key, value in getattr(optimizer, "_base_optimizer", optimizer).state.get(weight, {}).items():
                if key in COPIES:
                    value.add_(weight.data - before)


def trained(name, strategy):
    torch.manual_seed(0)
    module = NextToken(name)
    start = flat(module)
    made = trainer(strategy, max_steps=13)
    with mock.patch("torch.compile", lambda function, **_: function):  # Kron would compile its step
        made.fit(module, DataLoader(torch.arange(300), 10))
    states = made.strategy.optimizer_state(made.optimizers[0])["state"]
    tensors = {
        (index, key): value for index in states for key, value in states[index].items() if torch.is_tensor(value)
    }
    assert not torch.equal(start, flat(module))
    return flat(module), tensors


def compare(world, name):
    os.environ["LOCAL_RANK"] = str(world.rank)
    quiet()
    torch.testing.assert_close(trained(name, "gossip"), trained(name, ByHand()), rtol=0, atol=0)


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.smoke] * (name in ALWAYS)) for name in OPTIMIZERS]
)
def test_weights_and_states_equal_those_of_gossip_by_hand(name, ranks):
    ranks(compare, 2, name)

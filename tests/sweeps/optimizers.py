"""The optimizers of torch, timm and transformers."""

from functools import partial

import timm.optim
import torch
from torch import nn
from transformers import optimization

from tests.sweeps.cases import TOKENS, WIDTH, Case, NextToken

NEEDS_CUDA = ["fused*", "bnb*"]
METHODS = ("gossip", "fast_gossip", "slow_link")


def classes_of(library, module):
    kinds = {name: each for name, each in vars(module).items() if isinstance(each, type) and name != "Optimizer"}
    return {f"{library} {name}": kind for name, kind in kinds.items() if issubclass(kind, torch.optim.Optimizer)}


def model_for(name):
    model = NextToken()
    if name == "torch SparseAdam":
        model.table = nn.Embedding(TOKENS, WIDTH, sparse=True)
    if name == "timm adahessian":
        del model.unused  # it needs a gradient for each weight
    return model


def create(name, kind, model, _):
    torch.compile = lambda function, **_: function  # Kron would compile its step; this process ends after the fit
    weights = list(model.parameters())
    if name == "torch SparseAdam":
        weights = [model.table.weight]
    if name == "torch Muon":
        weights = [each for each in weights if each.dim() == 2]
    return kind(weights)


def cases():
    kinds = classes_of("torch", torch.optim) | classes_of("transformers", optimization)
    for name in [*timm.optim.list_optimizers(exclude_filters=NEEDS_CUDA), "lookahead_adamw"]:
        kinds[f"timm {name}"] = partial(timm.optim.create_optimizer_v2, opt=name, lr=0.01)
    del kinds["torch LBFGS"]  # which is refused
    kinds.pop("transformers LayerWiseDummyOptimizer", None)  # which takes no step
    return {
        name: Case(partial(model_for, name), optimizer=partial(create, name, kind), methods=METHODS)
        for name, kind in kinds.items()
    }

"""The optimizers of torch, timm and transformers."""

from dataclasses import replace
from functools import cached_property, partial

import timm.optim
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from transformers import optimization

from tests.sweeps.cases import TOKENS, WIDTH, Case, NextToken, seed
from tests.sweeps.harness import ADAM, Trial, in_eight_bits, require

NEEDS_CUDA = ["fused*", "bnb*"]
METHODS = ("gossip", "fast_gossip", "slow_link", "adaptive_ddp")
WRAPPERS = ("timm lookahead_adamw", "timm lookahead_sgd", "timm lookahead_lamb")
EPOCHS = 30
"""Of four steps each."""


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


def noisy_next_token(model):
    """Its gradients never vanish. With a loss that reaches zero, even an unstable run would come to rest."""
    tokens = torch.randint(20, (16, 8))
    return cross_entropy(model(tokens).flatten(0, 1), (tokens + torch.randint(1, 4, tokens.shape)).flatten())


class OwnTrial(Trial):
    """Also compares the loss of a longer run with DDP's."""

    def loss_under(self, name, is_control=False):
        options = {"max_epochs": EPOCHS, "check_val_every_n_epoch": EPOCHS}
        longer = Trial(replace(self.case, loss=noisy_next_token, options=lambda: options))
        return longer.run(ADAM, lambda: name, is_control)[0].loss

    @cached_property
    def allowed_loss(self):
        """DDP's loss and a quarter of its progress. The margin is for optimizers that barely move with their defaults."""
        loss = self.loss_under("ddp_find_unused_parameters_true", is_control=True)
        seed(1000)
        with torch.no_grad():
            first = float(noisy_next_token(self.model))
        return loss + abs(first - loss) / 4 + 0.05

    def compare_loss(self, name):
        allowed = self.allowed_loss
        loss = self.loss_under(name)
        require(loss <= allowed, f"the loss is {loss:.3f} after {4 * EPOCHS} steps, and DDP's allows {allowed:.3f}")

    def adaptive_ddp(self):
        # Optimizers that divide by the size of a gradient turn its rounding into other weights, so only the loss is compared.
        with in_eight_bits():
            self.compare_loss("adaptive_ddp")

    def _check_direction(self, method, idle_change=0.0):
        super()._check_direction(method, idle_change)
        self.compare_loss(method)


def cases():
    kinds = classes_of("torch", torch.optim) | classes_of("transformers", optimization)
    for name in [*timm.optim.list_optimizers(exclude_filters=NEEDS_CUDA), *(name.split()[1] for name in WRAPPERS)]:
        kinds[f"timm {name}"] = partial(timm.optim.create_optimizer_v2, opt=name, lr=0.01)
    del kinds["torch LBFGS"]  # which is refused
    kinds.pop("transformers LayerWiseDummyOptimizer", None)  # which takes no step
    return {
        name: Case(partial(model_for, name), optimizer=partial(create, name, kind), methods=METHODS)
        for name, kind in kinds.items()
    }

"""A case of a sweep, the model that most cases share, and one fit of a case."""

import random
import traceback
from dataclasses import dataclass, field
from pathlib import Path

import numpy
import torch
from lightning.pytorch import LightningModule
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader

from tests.support.trainer_tools import trainer

TOKENS = 300
WIDTH = 32
STRATEGIES = ("gossip", "fast_gossip", "adaptive_ddp", "slow_link")


class NextToken(nn.Module):
    """Has a scalar, a tied weight, an unused one, vectors of ones and of zeros, and matrices that dwarf them."""

    def __init__(self, extra=nn.Identity):
        super().__init__()
        self.table = nn.Embedding(TOKENS, WIDTH)
        nn.init.normal_(self.table.weight, std=0.2)
        self.blocks = nn.ModuleList(Block(extra()) for _ in range(2))
        self.head = nn.Linear(WIDTH, TOKENS)
        self.head.weight = self.table.weight
        self.temperature = nn.Parameter(torch.tensor(1.0))
        self.unused = nn.Parameter(torch.randn(4, 4))

    def forward(self, tokens):
        hidden = self.table(tokens)
        for block in self.blocks:
            hidden = block(hidden)
        return self.head(hidden) * self.temperature


class Block(nn.Module):
    def __init__(self, extra):
        super().__init__()
        self.norm = nn.LayerNorm(WIDTH)
        self.up = nn.Linear(WIDTH, 2 * WIDTH)
        self.down = nn.Linear(2 * WIDTH, WIDTH)
        self.extra = extra

    def forward(self, hidden):
        return hidden + self.extra(self.down(self.up(self.norm(hidden)).tanh()))


def next_token(model):
    tokens = torch.randint(20, (4, 8))
    return cross_entropy(model(tokens).flatten(0, 1), tokens.flatten() + 1)


@dataclass(frozen=True)
class Case:
    """One entry of a public list, within a small training.

    Attributes:
        model: Creates the network.
        loss: Draws a batch, and returns the network's loss on it.
        options: Returns further options of the Trainer.
        optimizer: Gets the network and a function that would create the usual optimizer; does the work of ``configure_optimizers``.
        before: Is called with the Trainer and the module before the fit.
        is_large: Takes two steps instead of twelve, and is not resumed.
        advice: By method, words of its refusal, and the fields of this case after the advice is followed, or the method
            that the advice names.
        low_rank: Further options of ``LowRank``; ``None`` for a model that is converted already.
        methods: What it runs under.
    """

    model: object = NextToken
    loss: object = next_token
    options: object = dict
    optimizer: object = lambda model, usual: usual(weight for weight in model.parameters() if weight.requires_grad)
    before: object = lambda trainer, module: None
    is_large: bool = False
    advice: dict = field(default_factory=dict)
    low_rank: dict = field(default_factory=dict)
    methods: tuple = (*STRATEGIES, "LowRank")


def plain_sgd(model, _):
    return torch.optim.SGD(model.parameters(), 0.01)


def seed(number):
    torch.manual_seed(number)
    numpy.random.seed(number)
    random.seed(number)


class Module(LightningModule):
    def __init__(self, case, model, optimizer):
        super().__init__()
        self.case = case
        self.model = model
        self.kind = optimizer
        # Untrained deep networks would turn a rounding error into a different second step.
        self.lr = 1e-5 if case.is_large else 1e-3
        self.batch_size = 2
        self.rates = []
        self.start = {}
        self.gradients = {}

    @property
    def backbone(self):
        return self.model.blocks

    def train_dataloader(self):
        steps = 2 if self.case.is_large else 4
        return DataLoader(range(2 * steps * self.trainer.world_size), self.batch_size)

    def val_dataloader(self):
        return DataLoader([1000] * self.trainer.world_size)

    def on_train_start(self):
        self.start = weights_of(self)

    def loss(self, number):
        seed(number)
        return self.case.loss(self.model)

    def training_step(self, batch):
        self.rates.append(float(self.trainer.optimizers[0].param_groups[0]["lr"] or 0))
        return self.loss(int(batch[0]))

    def backward(self, loss):
        loss.backward(create_graph=getattr(self.trainer.optimizers[0], "is_second_order", False))

    def on_after_backward(self):
        for name, weight in self.model.named_parameters():
            if weight.grad is not None and not self.gradients.get(name):
                self.gradients[name] = bool(weight.grad.to_dense().any())

    def validation_step(self, batch):
        self.log("val_loss", self.loss(int(batch[0])), sync_dist=True)

    def predict_step(self, batch):
        return self.loss(int(batch[0]))

    def configure_optimizers(self):
        return self.case.optimizer(self.model, lambda weights: self.kind(weights, self.lr))

    def lr_scheduler_step(self, scheduler, metric):
        if hasattr(scheduler, "step_update"):  # one of timm
            scheduler.step(self.global_step, 1.0)
        else:
            super().lr_scheduler_step(scheduler, metric)


def weights_of(module):
    return {name: weight.detach().clone() for name, weight in module.model.named_parameters()}


@dataclass(frozen=True)
class Result:
    """What one rank has after a fit."""

    start: dict
    weights: dict
    buffers: dict
    states: dict
    gradients: dict
    """The names of the weights that have had a gradient, and whether any was not zero."""
    rates: list
    loss: float
    resume_error: str | None

    @property
    def changes(self):
        return {name: self.weights[name] - start for name, start in self.start.items() if name in self.weights}


def fit(case, model, optimizer, folder, strategy, callbacks=list, devices=2, resumes=False):
    """Train ``model``, which is this process's own. ``strategy`` and ``callbacks`` are functions."""

    def prepare(model, epochs):
        options = {"max_epochs": epochs, "default_root_dir": folder} | case.options()
        options["callbacks"] = [*options.get("callbacks", ()), *callbacks()]
        seed(1)
        return trainer(strategy(), devices, **options), Module(case, model, optimizer)

    made, module = prepare(model, 1 if case.is_large else 3)
    case.before(made, module)
    made.fit(module)
    error = None
    if resumes and not case.is_large:
        try:
            made.save_checkpoint(Path(folder, "end.ckpt"))
            seed(0)
            again, resumed = prepare(case.model(), 4)
            again.fit(resumed, ckpt_path=Path(folder, "end.ckpt"), weights_only=False)
        except Exception:
            error = traceback.format_exc()
    saved = model.state_dict()
    buffers = {name: buffer.clone() for name, buffer in model.named_buffers() if name in saved}
    states = {} if case.is_large else _states(made)
    loss = float(made.callback_metrics["val_loss"])
    return Result(module.start, weights_of(module), buffers, states, module.gradients, module.rates, loss, error)


def _states(made):
    states = made.strategy.optimizer_state(made.optimizers[0])["state"]
    return {(index, key): value for index in states for key, value in states[index].items() if torch.is_tensor(value)}

"""The runs behind the frozen files. Every release must understand them, so entries are added and never changed."""

import os
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import torch
from lightning.pytorch import LightningModule, seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import lightning_dopt as dopt
from lightning_dopt import callbacks, plans
from lightning_dopt.strategies.asynchronous import runtime as asynchronous
from tests.support.trainer_tools import trainer

SAVED, STEPS = 7, 12
"""Saved within an epoch and within a round."""


def batches(seed=0):
    x = torch.rand(40, 4, generator=torch.Generator().manual_seed(seed)) * 2 - 1
    # Frozen files have hashes of these numbers, and the last bit of a matrix product depends on the processor.
    y = sum((x * torch.tensor([1.0, -1.0, 0.5, 0.2])).split(1, dim=1))
    return DataLoader(TensorDataset(x, y), batch_size=2, shuffle=True)


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.up, self.down = nn.Linear(4, 4), nn.Linear(4, 4)

    def forward(self, x):
        return x + self.down(torch.tanh(self.up(x)))


class Net(LightningModule):
    def __init__(self, adam=False, plan=None):
        super().__init__()
        self.save_hyperparameters()
        self.example_input_array = torch.zeros(2, 4)
        self.model = nn.Sequential()
        self.model.add_module("layers", nn.Sequential(Block(), Block()))
        self.model.add_module("head", nn.Linear(4, 1))

    def forward(self, x):
        return self.model(x)

    def training_step(self, batch, batch_idx):
        return (self.model(batch[0]) - batch[1]).square().mean()

    def train_dataloader(self):
        return batches()

    def configure_optimizers(self):
        if self.hparams.adam:
            return torch.optim.AdamW(self.parameters(), lr=0.01, eps=1e-4)
        return torch.optim.SGD(self.parameters(), lr=0.03)


class Slope(Net):
    """Gradients do not depend on the weights, so the mean at the end does not depend on when ranks exchange."""

    def training_step(self, batch, batch_idx):
        return batch[1].mean() * sum(p.sum() for p in self.parameters())


class Decay(dopt.BilevelModule):
    def __init__(self):
        super().__init__()
        self.net, self.log_decay = nn.Linear(4, 1), nn.Parameter(torch.full((1, 4), -2.0))

    def upper_parameters(self):
        return [self.log_decay]

    def upper_loss(self, batch):
        return (self.net(batch[0]) - batch[1]).square().mean()

    def lower_loss(self, batch):
        return self.upper_loss(batch) + (self.log_decay.exp() * self.net.weight.square()).sum()

    def train_dataloader(self):
        return {"lower": batches(0), "upper": batches(1)}


class Family(NamedTuple):
    make: object
    """Returns a module, a strategy, and callbacks."""
    ranks: int = 2
    since: int = 0
    """The first format that has it."""
    saved: int = SAVED


def _pipelines():
    link = dopt.pipeline.Direct(dopt.Int8())
    plan = plans.diloco(3, codec=dopt.Int8())
    return Net(), dopt.PipelineStrategy(num_microbatches=2, activation_link=link, pipeline_size=2, plan=plan)


def _hub():
    rule = asynchronous.HubRule(asynchronous.Count(2, wait=True), outer=dopt.Nesterov(0.7, 0.5))
    return Net(), dopt.AsyncLocalStrategy(rule, dopt.LocalSteps(3), dopt.ErrorFeedback(dopt.TopK(0.5)))


def _with_plan():
    plan = plans.exact_diffusion(dopt.Ring())
    return Net(adam=True, plan=plan), dopt.ReplicaStrategy(plan=plan)


FAMILIES = {
    "replica": Family(lambda: (Net(), dopt.ReplicaStrategy(plan=plans.streaming_diloco(6, fragments=2, overlap=2)))),
    "pace": Family(lambda: (Net(), dopt.ReplicaStrategy(plan=plans.diloco(3), pace=dopt.LocalSteps(3)))),
    "hyperparameters": Family(_with_plan),
    "restart_points": Family(lambda: (Net(), dopt.DiLoCoStrategy(3), callbacks.RestartPoints("run", every_n_rounds=3))),
    "low_rank": Family(
        lambda: (Net(), dopt.LocalSGDStrategy(3), callbacks.LowRank(2, targets=["up", "down"], init="random"))
    ),
    "pipeline": Family(_pipelines, ranks=4),
    "sharded": Family(lambda: (Net(), dopt.ShardedStrategy(gradients=dopt.Int8()))),
    "sharded_nodes": Family(lambda: (Net(), dopt.ShardedStrategy(between=plans.diloco(3), node_size=2)), 4, since=1),
    "bilevel": Family(lambda: (Decay(), dopt.SparkleStrategy(dopt.Ring(), upper="ed", lower="extra", auxiliary="gt"))),
    "zeroth_order": Family(lambda: (Net(), dopt.ZerothOrderStrategy(samples=2, eps=0.1)), since=1),
    "local_learning": Family(lambda: (Net(), dopt.LocalSGDStrategy(3), callbacks.LocalLearning(cuts=2)), since=1),
    "async_gossip": Family(lambda: (Slope(), dopt.AsyncGossipStrategy())),
    "async_hub": Family(_hub),
    "elastic": Family(
        lambda: (Net(), dopt.ElasticStrategy(plans.diloco(3), 1, 0, os.environ["LIGHTHOUSE"])), 1, saved=9
    ),
}


@contextmanager
def _surroundings(name):
    if name != "elastic":
        yield
        return
    from lightning_dopt.strategies.elastic.runtime.workers import Lighthouse

    with Lighthouse("127.0.0.1:0", 1, 20.0, 1.0, "localhost") as lighthouse:
        os.environ.update(DOPT_HOST="localhost", LIGHTHOUSE=lighthouse.address)
        yield


def fit(name, folder, resume):
    """The weights at the end of one rank's run. A resumed run begins with other weights, so that it needs the checkpoint."""
    os.chdir(folder)
    seed_everything(0, verbose=False)
    torch.manual_seed(int(resume))
    with _surroundings(name):
        module, strategy, *others = FAMILIES[name].make()
        if not any(isinstance(callback, ModelCheckpoint) for callback in others):
            every = FAMILIES[name].saved
            others.append(ModelCheckpoint(".", "saved", every_n_train_steps=every, enable_version_counter=False))
        others[-1].dirpath = "run"  # relative, since it is stored
        path = "last" if Path("run/last.ckpt").exists() else "run/saved.ckpt"
        run = trainer(strategy, FAMILIES[name].ranks, max_steps=STEPS, callbacks=others, enable_checkpointing=True)
        run.fit(module, ckpt_path=path if resume else None)
    tensors = [t.to_local() if hasattr(t, "to_local") else t for _, t in sorted(module.state_dict().items())]
    return [round(weight, 7) for t in tensors for weight in t.flatten().tolist()]


def loss(name, weights):
    """The loss of a family's module with the weights that `fit` has returned."""
    module = FAMILIES[name].make()[0]
    torch.nn.utils.vector_to_parameters(torch.tensor(weights), [p for _, p in sorted(module.named_parameters())])
    batch = batches().dataset.tensors
    return (module.upper_loss(batch) if isinstance(module, Decay) else module.training_step(batch, 0)).item()

"""A small stack of blocks, and a LightningModule for each family."""

from functools import partial

import torch
from lightning.pytorch import LightningModule
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import lightning_dopt as dopt
from lightning_dopt.callbacks import LowRank
from tests.lowrank.families import FAMILIES, outputs, waves
from tests.support.trainer_tools import Regressor


class Block(nn.Module):
    def __init__(self, hidden=24):
        super().__init__()
        self.mlp = nn.Sequential(nn.Linear(16, hidden), nn.Tanh(), nn.Linear(hidden, 16))

    def forward(self, x):
        return x + self.mlp(x)


class Mixed(Block):
    def __init__(self, hidden):
        super().__init__(hidden)
        self.attention = nn.MultiheadAttention(16, 2)
        self.convolution = nn.Conv1d(16, 16, 1)

    def forward(self, x):
        return super().forward(x + self.attention(x, x, x)[0] + self.convolution(x.T).T)


class Net(nn.Module):
    def __init__(self, hidden=(24,) * 4, block=Block):
        super().__init__()
        self.stem = nn.Linear(4, 16)
        self.blocks = nn.ModuleList(map(block, hidden))
        self.head = nn.Linear(16, 1)

    def forward(self, x, skipped=()):
        x = self.stem(x)
        for k, block in enumerate(self.blocks):
            if k not in skipped:
                x = 0.9 * block(x)
        return self.head(x)


def dense(name):
    torch.manual_seed(0)
    return FAMILIES[name][0]()


def loss(model, name):
    out = outputs(model, name)
    return (out - waves(*out.shape)).square().mean()


class Task(LightningModule):
    def __init__(self, name):
        super().__init__()
        self.name = name
        self.model = dense(name)

    def training_step(self, batch):
        return loss(self.model, self.name)

    def validation_step(self, batch):
        self.log("loss", loss(self.model, self.name), batch_size=1)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 1e-3)


_DIRECTIONS = torch.linalg.qr(torch.randn(16, 4, generator=torch.Generator().manual_seed(0))).Q.T


def _linear_blocks():
    blocks = (nn.Sequential(nn.Linear(16, 24, bias=False), nn.Linear(24, 16, bias=False)) for _ in range(2))
    net = nn.Sequential(*blocks)
    for weight in net.parameters():
        nn.init.orthogonal_(weight)
    return net


class Teacher(Regressor):
    """Has no loss on :func:`narrow_data`, for which a rank of 4 is enough. Its weights have full rank, and do not move."""

    def __init__(self):
        super().__init__(_linear_blocks, partial(torch.optim.SGD, lr=0.0))

    @torch.no_grad()
    def error(self):
        x, y = narrow_data().dataset.tensors
        return float((self.net(x) - y).square().sum() / y.square().sum())


def narrow_data(directions=slice(4), batches=8):
    """Samples in four of sixteen directions, with the outputs of a :class:`Teacher`."""
    basis = _DIRECTIONS[directions]
    x = torch.randn(8 * batches, len(basis), generator=torch.Generator().manual_seed(0)) @ basis
    return DataLoader(TensorDataset(x, Teacher().net(x).detach()), 8)


def named(strategy):
    """The strategy of a name, for a ``Regressor``."""
    if strategy == "diloco":
        return dopt.DiLoCoStrategy(sync_every=3)
    return dopt.PipelineStrategy(network="net", num_microbatches=2) if strategy == "pipeline" else strategy


def shrinking(method="factored", **options):
    return LowRank(4, method, init="svd", **options)

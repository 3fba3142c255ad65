"""A small stack of blocks, and a LightningModule for each family."""

import torch
from lightning.pytorch import LightningModule
from torch import nn

from tests.lowrank.families import FAMILIES, outputs, waves


class Block(nn.Module):
    def __init__(self, hidden=24):
        super().__init__()
        self.mlp = nn.Sequential(nn.Linear(16, hidden), nn.Tanh(), nn.Linear(hidden, 16))

    def forward(self, x):
        return x + self.mlp(x)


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

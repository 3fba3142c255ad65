"""A module with one kind of buffer of those that real projects have, for tests of what is sent and what stays equal."""

import torch
from lightning.pytorch import LightningModule
from torch import nn

WIDTH = 64
LATE = 5
"""The step, counted from 0, in which the late kinds begin to change."""


class Buffered(LightningModule):
    """Training reads ``table``. It begins as a copy of a weight, so that only its changes can tell it from a moving average."""

    def __init__(self, kind):
        super().__init__()
        torch.manual_seed(0)
        self.kind = kind
        self.net = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(3)))
        self.register_buffer("cutoff", torch.tensor(4.0, dtype=torch.float64))
        self.register_buffer("table", self.net[0].weight.detach().clone())
        for number, weight in enumerate(self.parameters()):
            self.register_buffer(f"average{number}", weight.detach().clone())
        self.read = {}
        self.left = {}

    def inputs(self, step, rank):
        generator = torch.Generator().manual_seed(100 * step + rank)
        return torch.randn(8, WIDTH, generator=generator).to(self.device, non_blocking=True)

    def loss(self, step, rank):
        self.read[step] = table = self.table.clone()
        x = self.inputs(step, rank)
        if self.kind == "average in step":
            self.follow_weights()
        if self.kind == "replaced":
            self.table = self.table + 0.1 * x[0]
        if self.kind == "codebook" or (self.kind == "late" and step >= LATE):
            self.table.data[3].add_(x[0])
        if self.kind == "late on one rank" and step >= LATE and rank == 1:
            self.table.data.copy_(table.roll(1, 0))
        return (self.net(x) - x @ table).square().mean()

    def after_step(self, step, rank):
        self.left[step] = self.table.clone()
        if self.kind != "average in step":
            self.follow_weights()
        if self.kind == "center":
            self.table.lerp_(self.inputs(step, rank)[0], 0.1)

    def follow_weights(self):
        for number, weight in enumerate(self.parameters()):
            getattr(self, f"average{number}").lerp_(weight.detach(), 0.1)

    def training_step(self, _):
        return self.loss(self.global_step, self.global_rank)

    def on_train_batch_start(self, *_):
        # Lightning saves a checkpoint before the module's on_train_batch_end, so a resumed run would miss one update there.
        if self.global_step:
            self.after_step(self.global_step - 1, self.global_rank)

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 1e-3)


def unequal_steps(tables_by_rank):
    first, *others = tables_by_rank
    return [step for step in first if not all(first[step].equal(other[step]) for other in others)]

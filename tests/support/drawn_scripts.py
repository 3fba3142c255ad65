"""Training scripts that are put together from the habits of users: samplers, loaders, schedules, buffers and callbacks."""

import math
import random
from dataclasses import dataclass, fields
from types import SimpleNamespace

import torch
from lightning.pytorch import LightningModule, seed_everything
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from torch import nn
from torch.optim import lr_scheduler
from torch.utils import data

SIZE, BATCH, EPOCHS, LR = 192, 4, 3, 0.02
DDP_STEPS = EPOCHS * SIZE // BATCH // 2


def rows(seed=0, count=SIZE):
    """Inputs, targets, and a number for each sample."""
    inputs = torch.randn(count, 4, generator=torch.Generator().manual_seed(seed))
    return data.TensorDataset(inputs, inputs.sum(1, keepdim=True), torch.arange(count))


class Grouped(data.DistributedSampler):
    """Orders the samples by the epoch alone."""

    def __iter__(self):
        order = torch.randperm(len(self.dataset), generator=torch.Generator().manual_seed(self.epoch))
        return iter(order[self.rank :: self.num_replicas].tolist())


class Buckets:
    """A batch sampler that counts its passes, and gives each rank its batches."""

    def __init__(self, size, batch, trainer):
        self.size, self.batch, self.passes = size, batch, 0
        self.rank, self.ranks = trainer.global_rank, trainer.world_size

    def __len__(self):
        return self.size // self.batch // self.ranks

    def __iter__(self):
        order = torch.randperm(self.size, generator=torch.Generator().manual_seed(self.passes))
        self.passes += 1
        return iter(order.view(-1, self.batch)[self.rank :: self.ranks].tolist())


class Table(data.DataLoader):
    def __init__(self, table, **options):
        super().__init__(table["rows"], **options)


SAMPLERS = {
    "shuffle": lambda dataset, batch, trainer: {"batch_size": batch, "shuffle": True},
    "in order": lambda dataset, batch, trainer: {"batch_size": batch},
    "generator": lambda dataset, batch, trainer: {
        "batch_size": batch,
        "sampler": data.RandomSampler(dataset, generator=torch.Generator().manual_seed(3)),
    },
    "subset": lambda dataset, batch, trainer: {"batch_size": batch, "sampler": data.SubsetRandomSampler(range(SIZE))},
    "weighted": lambda dataset, batch, trainer: {
        "batch_size": batch,
        "sampler": data.WeightedRandomSampler([1.0, 2.0] * (SIZE // 2), SIZE),
    },
    "distributed": lambda dataset, batch, trainer: {"batch_size": batch, "sampler": data.DistributedSampler(dataset)},
    "subclass": lambda dataset, batch, trainer: {"batch_size": batch, "sampler": Grouped(dataset)},
    "batches": lambda dataset, batch, trainer: {"batch_sampler": Buckets(SIZE, batch, trainer)},
}
LOADERS = {
    "plain": data.DataLoader,
    "subclass": lambda dataset, **options: Table({"rows": dataset}, **options),
    "worker": lambda dataset, **options: data.DataLoader(dataset, num_workers=1, **options),
}


class ByGlobalStep:
    """A scheduler in the way of timm."""

    def __init__(self, optimizer, steps):
        self.optimizer, self.steps = optimizer, steps

    def step_update(self, done):
        self.optimizer.param_groups[0]["lr"] = cosine(done / self.steps)

    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass


def cosine(done):
    return LR * (1 + math.cos(math.pi * min(done, 1))) / 2


def linear(optimizer, steps):
    return lr_scheduler.LambdaLR(optimizer, lambda step: max(1 - step / steps, 0.0))


SCHEDULES = {
    "none": None,
    "linear": linear,
    "one cycle": lambda optimizer, steps: lr_scheduler.OneCycleLR(optimizer, LR, total_steps=steps),
    "by global_step": ByGlobalStep,
    "given length": lambda optimizer, steps: lr_scheduler.CosineAnnealingLR(optimizer, DDP_STEPS),
    "by epoch": lambda optimizer, steps: lr_scheduler.StepLR(optimizer, 1, 0.5),
    "by hand": None,
}
CALLBACKS = {
    "none": list,
    "checkpoint": lambda: [ModelCheckpoint("best", monitor="val_loss")],
    "early stopping": lambda: [EarlyStopping("val_loss", patience=EPOCHS)],
}


@dataclass(frozen=True)
class Script:
    """One choice of each habit, and of the machines. The defaults are the plainest."""

    sampler: str = "shuffle"
    loader: str = "plain"
    schedule: str = "none"
    buffer: str = "none"
    callback: str = "none"
    data: str = "same"
    second_batch: int = BATCH
    slower: int = 1
    late: int = 0

    @classmethod
    def drawn(cls, seed):
        choices = {
            "sampler": list(SAMPLERS),
            "loader": ["plain", *LOADERS],
            "schedule": list(SCHEDULES),
            "buffer": ["none", "statistics", "from validation", "from the epoch's end", "largest so far"],
            "callback": list(CALLBACKS),
            "data": ["same", "same", "own"],
            "second_batch": [BATCH, BATCH, 2 * BATCH],
            "slower": [1, 1, 2, 5],
            "late": [0, 0, 0, 20],
        }
        draw = random.Random(seed)
        return cls(**{field.name: draw.choice(choices[field.name]) for field in fields(cls)})

    def __call__(self, machine):
        seed_everything(0)
        # Under DDP, ranks with different batch sizes would have epochs of different lengths.
        batch = self.second_batch if machine.number and machine.strategy != "ddp" else BATCH
        module = Module(self, rows(machine.number if self.data == "own" else 0), batch)
        trainer = machine.trainer(
            CALLBACKS[self.callback](),
            max_epochs=EPOCHS,
            num_sanity_val_steps=0,
            use_distributed_sampler=self.sampler != "batches",
        )
        trainer.fit(module, val_dataloaders=data.DataLoader(rows(9, 32), 16))
        inputs, targets, _ = rows(8).tensors
        loss = nn.functional.mse_loss(module.eval().net(inputs), targets).item()
        return SimpleNamespace(read=module.read, rates=module.rates, state=module.state_dict(), loss=loss)


class Module(LightningModule):
    def __init__(self, script, dataset, batch):
        super().__init__()
        self.script, self.dataset, self.batch = script, dataset, batch
        norm = nn.BatchNorm1d(8) if script.buffer == "statistics" else nn.Identity()
        self.net = nn.Sequential(nn.Linear(4, 8), norm, nn.Linear(8, 8), nn.Linear(8, 1))
        self.register_buffer("value", torch.tensor(-math.inf if script.buffer == "largest so far" else math.nan))
        self.read = [[] for _ in range(EPOCHS)]
        self.rates = [[] for _ in range(EPOCHS)]

    def train_dataloader(self):
        options = SAMPLERS[self.script.sampler](self.dataset, self.batch, self.trainer)
        return LOADERS[self.script.loader](self.dataset, **options)

    def training_step(self, batch):
        group = self.trainer.optimizers[0].param_groups[0]
        if self.script.schedule == "by hand":
            group["lr"] = cosine(self.global_step / self.steps)
        if self.script.buffer == "largest so far":
            self.value.clamp_(min=self.current_epoch)
        self.read[self.current_epoch] += batch[2].tolist()
        self.rates[self.current_epoch].append(group["lr"])
        return nn.functional.mse_loss(self.net(batch[0]), batch[1])

    def validation_step(self, batch):
        self.log("val_loss", nn.functional.mse_loss(self.net(batch[0]), batch[1]), sync_dist=True)

    def on_validation_epoch_end(self):
        if self.script.buffer == "from validation":
            self.value.fill_(self.current_epoch)

    def on_train_epoch_end(self):
        if self.script.buffer == "from the epoch's end":
            self.value = torch.tensor(float(self.current_epoch))

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), LR)
        self.steps = self.trainer.estimated_stepping_batches
        make = SCHEDULES[self.script.schedule]
        if make is None:
            return optimizer
        interval = "epoch" if self.script.schedule == "by epoch" else "step"
        return [optimizer], [{"scheduler": make(optimizer, self.steps), "interval": interval}]

    def lr_scheduler_step(self, scheduler, metric):
        if isinstance(scheduler, ByGlobalStep):
            scheduler.step_update(self.global_step)
        else:
            scheduler.step()

"""Hosted runs from format 2 on, interrupted in the middle, with the folders of both machines: of ``slow_link``, and of fixed ranks.

The two machines of ``slow_link`` have different data, and the second is slower. ``0.7.0`` has the buckets of format 6.
``0.10.0`` has those of format 8, with the run's own seed and checkpoints of format 10.
0.8.0 has written ``format2_script``, ``format3_compiled`` and ``format3_ordered``, with its ``FORMAT`` set to that number.
"""

import json
import sys
from functools import partial

import torch
from lightning.pytorch import Callback, LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_dopt import __version__
from lightning_dopt.callbacks import LowRank
from lightning_dopt.export import export_checkpoint
from lightning_dopt.sites.model import read_model
from lightning_dopt_command.overview.commands import command
from lightning_dopt_command.store.log import FORMAT
from tests.releases.archives import FROZEN, contents, freeze
from tests.support.hosted_scripts import hosted
from tests.support.relayed_ranks import Machines, results_of

EPOCHS, INTERRUPTED_AT = 6, 50
JOB = {"strategies": ["gossip"], "steps": 14}


class Regression(LightningModule):
    def __init__(self, lr=0.01, note="frozen"):
        super().__init__()
        self.save_hyperparameters()
        self.net = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 1))

    def training_step(self, batch):
        return nn.functional.mse_loss(self.net(batch[0]), batch[1])

    def validation_step(self, batch):
        self.log("val_loss", self.training_step(batch), sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), self.hparams.lr)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)]


class WithTarget(Regression):
    """Has weights that require a gradient and are in no optimizer. 0.4.0 has them in its rounds."""

    def __init__(self):
        super().__init__()
        self.target = nn.Linear(4, 8)

    def configure_optimizers(self):
        return torch.optim.Adam(self.net.parameters(), 0.01)


class Factored(Regression):
    """0.5.0 has converted its square layer, which has as many weights then. Later releases leave that dense."""

    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 32), nn.Linear(32, 1))

    def configure_callbacks(self):
        return LowRank(0.5, "factored", init="random")


class Compiled(Regression):
    """Runs before format 4 have the wrapper in the names of its tensors."""

    def __init__(self):
        super().__init__()
        self.net = torch.compile(self.net, backend="eager")


class Interrupt(Callback):
    def __init__(self, step):
        self.step = step

    def on_train_batch_start(self, trainer, *_):
        if self.step is not None and trainer.global_step >= self.step:
            raise RuntimeError("interrupted")


def loader(seed, samples, shuffle=False):
    inputs = torch.randn(samples, 4, generator=torch.Generator().manual_seed(seed))
    return DataLoader(TensorDataset(inputs, inputs.sum(1, keepdim=True).tanh()), 8, shuffle=shuffle)


def script(machine, interrupted_at=None, make=Regression, is_ordered=False):
    sys.argv = ["train.py"]  # a restart checkpoint belongs to its command line
    torch.manual_seed(0)
    module = make()
    callbacks = [Interrupt(interrupted_at), ModelCheckpoint("best", monitor="val_loss")]
    trainer = machine.trainer(callbacks, max_epochs=EPOCHS, use_distributed_sampler=not is_ordered)
    data = loader(0, 80) if is_ordered else loader(machine.number, 80, shuffle=True)
    trainer.fit(module, data, loader(2, 16))
    return module.state_dict(), trainer.current_epoch


def exported(folder):
    export_checkpoint(folder / "dopt_run", folder / "model")
    return {name: values.tolist() for name, values in load_file(folder / "model" / "model.safetensors").items()}


def archive(name):
    return FROZEN / "sites" / f"{name}.zip"


def slow_link_files(folder, interrupted_at=INTERRUPTED_AT, **options):
    hosted(partial(script, interrupted_at=interrupted_at, **options), folder, slower=2, check=False)
    model = read_model(str(folder / "objects"))
    weights = {name: values.tolist() for name, values in model["state_dict"].items()}
    expected = json.dumps({"step": model["step"], "weights": weights})
    return contents(folder, "objects/**/*", "machine*/**/*") | {"model.json": expected}


def fixed_ranks_files(folder):
    machines = Machines(folder)
    started = [machines.host(2, JOB | {"faults": {"gossip 3": "wait"}}), machines.join("b", JOB)]
    started[0].says("fault: wait")
    command("stop", [str(folder / "a" / "dopt_run")])
    results_of(started)
    files = contents(folder, "*/dopt_run/**/*", "*/steps")
    command("stop", [str(folder / "a" / "dopt_run"), "--undo"])
    results_of([machines.host(2, JOB), machines.join("b", JOB)])
    return files | {"weights.json": json.dumps(exported(folder / "a"))}


def main():
    """Write the frozen runs that do not exist yet, with the installed package."""
    freeze(archive(f"format{FORMAT}"), slow_link_files)
    freeze(archive(__version__), slow_link_files)
    freeze(archive(f"format{FORMAT}_target"), partial(slow_link_files, make=WithTarget))
    freeze(archive(f"format{FORMAT}_fixed_ranks"), fixed_ranks_files)
